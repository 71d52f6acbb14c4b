-- Diagnostic notes that proxies share about waiters and leases. Notes are best effort and never
-- affect a grant.
--
-- KEYS   the note's key; unused by delete_notes and read_notes
-- ARGV   write_listed_note: the text, the TTL in ms, the key of the index that lists such notes
--        write_note: the text, the TTL in ms, and for a renewal the lease's metadata key before it
--        (else empty)
--        delete_notes, read_notes: the list of keys
-- Reply  read_notes: {text, ms, text, ms, ..} with an empty text for a missing note
--        the others: 1
--
-- In lease metadata, the lines after the first give the reason for holding the lock. If write_note
-- receives only one line, it keeps the stored reason, or copies it from the previous value's metadata.
--
-- For a renewal, it also stores the TTL under the note's key plus `:renewed`, with the same expiry.
--
-- This is a script because another proxy could write between the read and the write. Safe to
-- repeat.

operations.write_listed_note = function(key, text, ms, list)
  call('SET', key, text, 'PX', ms)
  local notes = {}
  for note in string.gmatch(read(list) or '', '[^\n]+') do
    if note ~= key and call('PTTL', note) > 0 then notes[#notes + 1] = note end
  end
  notes[#notes + 1] = key
  call('SET', list, table.concat(notes, '\n'), 'PX', math.max(tonumber(ms), call('PTTL', list)))
  return 1
end

operations.write_note = function(key, line, ms, before)
  if not string.find(line, '\n', 1, true) then
    local known = read(key) or before ~= '' and read(before) or ''
    line = line .. (string.match(known, '\n.*') or '')
  end
  -- The metadata of a long hold must outlast the renewals of its lease.
  local left = math.max(call('PTTL', key), before ~= '' and before ~= key and call('PTTL', before) or 0)
  call('SET', key, line, 'PX', math.max(tonumber(ms), left))
  if before ~= '' then call('SET', key .. ':renewed', ms, 'PX', ms) end
  return 1
end

operations.delete_notes = function(_, note_keys)
  if #note_keys > 0 then call('DEL', unpack(note_keys)) end
  return 1
end

operations.read_notes = function(_, note_keys)
  local notes = {}
  for _, key in ipairs(note_keys) do
    local text = read(key)
    notes[#notes + 1] = text or ''
    notes[#notes + 1] = text and call('PTTL', key) or 0
  end
  return notes
end
