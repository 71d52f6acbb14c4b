-- Tests the commands that an acquire needs on this server, without changing any data (y).
--
-- KEYS   an unused key with the reserved prefix
-- ARGV   an unused key to read and write, 1 to include the quorum counter (otherwise 0)
-- Reply  1, or the error of the first command that the server refuses
--
-- The tested key is not in KEYS, or Redis would reject the whole batch if the key is forbidden.
--
-- This is a script because the counter's base must not change before it is written back. Safe to
-- repeat.

arity.y = 2
operations.y = function(_, key, has_quorum_counter)
  -- The expiry is in the past, so no key is left.
  call('SET', key, 1, 'NX', 'PXAT', 1)
  read(key)
  if has_quorum_counter ~= '1' then return 1 end
  local stored = call('HGET', counters, 'base')
  if stored then
    call('HINCRBY', counters, 'base', 0)
    call('HSET', counters, 'base', stored)
  elseif record ~= '' and not string.find(record, ' joining=', 1, true) then
    -- Only a recovery creates the counters.
    error('NOCOUNTERS this node has no fencing counters', 0)
  end
  return 1
end

