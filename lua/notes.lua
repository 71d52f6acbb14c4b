-- notes: what proxies tell each other of locks and waiters, for people. Soft, and never asked when a lock is granted.
-- note (n), describe (d), read (a).
--
-- KEYS   where a note stands; a: of no matter
-- ARGV   n: the text, for how many ms it stands, the list of such notes
--        d: one line, for how many ms it stands, the note before it (nothing: none)
--        a: the keys of the notes that are wanted, each after its length and a colon
-- Reply  n, d: 1 done · a: {text, ms, text, ms, ..}: no text where there is none
--
-- Below the first line of a description stands why a lock is held: it stays when the line is written anew by a proxy that does not know it, and moves
-- to the note of the lease that takes the place of this one.
-- A script, because between reading and writing another proxy may write. Safe to repeat.

arity.n = 3
operations.n = function(key, text, ms, list)
  call('SET', key, text, 'PX', ms)
  local notes = {}
  for note in string.gmatch(read(list) or '', '[^\n]+') do
    if note ~= key and call('PTTL', note) > 0 then notes[#notes + 1] = note end
  end
  notes[#notes + 1] = key
  call('SET', list, table.concat(notes, '\n'), 'PX', math.max(ms, call('PTTL', list)))
  return 1
end

arity.d = 3
operations.d = function(key, line, ms, before)
  if not string.find(line, '\n', 1, true) then
    local known = read(key) or before ~= '' and read(before) or ''
    line = line .. (string.match(known, '\n.*') or '')
  end
  call('SET', key, line, 'PX', ms)
  return 1
end

arity.a = 1
operations.a = function(_, packed)
  local notes = {}
  for _, key in ipairs(unpacked(packed)) do
    local text = read(key)
    notes[#notes + 1] = text or ''
    notes[#notes + 1] = text and call('PTTL', key) or 0
  end
  return notes
end
