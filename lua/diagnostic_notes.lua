-- Diagnostic notes that proxies share about waiters and leases: write a listed note (n), write
-- lease metadata (d), and read notes (a). Notes are best effort and never affect a grant.
--
-- KEYS   n, d: the note's key
--        a: unused
-- ARGV   n: the text, the TTL in ms, the key of the index that lists such notes
--        d: the text, the TTL in ms (0: delete it), and for a renewal the lease's metadata key before
--        it (else empty). The text of a deletion can list further metadata keys to delete.
--        a: the keys to read, each preceded by its length and a colon
-- Reply  n, d: 1
--        a: {text, ms, text, ms, ..} with an empty text for a missing note
--
-- In lease metadata, the lines after the first give the reason for holding the lock. If d receives
-- only one line, it keeps the stored reason, or copies it from the previous value's metadata.
--
-- For a renewal, d also stores the TTL under the note's key plus `:renewed`, with the same expiry.
--
-- This is a script because another proxy could write between the read and the write. Safe to
-- repeat.

arity.n = 3
operations.n = function(key, text, ms, list)
  call('SET', key, text, 'PX', ms)
  local notes = {}
  for note in string.gmatch(read(list) or '', '[^\n]+') do
    if note ~= key and call('PTTL', note) > 0 then notes[#notes + 1] = note end
  end
  notes[#notes + 1] = key
  call('SET', list, table.concat(notes, '\n'), 'PX', math.max(tonumber(ms), call('PTTL', list)))
  return 1
end

arity.d = 3
operations.d = function(key, line, ms, before)
  if ms == '0' then
    local notes = {key}
    for note in string.gmatch(line, 'redlockd:about:%x+') do
      notes[#notes + 1] = note
      notes[#notes + 1] = note .. ':renewed'
    end
    return call('DEL', unpack(notes)) and 1
  end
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

arity.a = 1
operations.a = function(_, packed)
  local notes = {}
  for _, key in ipairs(unpack_keys(packed)) do
    local text = read(key)
    notes[#notes + 1] = text or ''
    notes[#notes + 1] = text and call('PTTL', key) or 0
  end
  return notes
end
