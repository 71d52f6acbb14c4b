-- Tests the commands that an acquire needs on this server (y). It changes no data, unless it finds
-- that the node has lost its counters (see quorum_counter.lua).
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
  set_until(key, 1, 1)
  read(key)
  if has_quorum_counter ~= '1' then return 1 end
  local stored = stored_base()
  if stored then
    call('HINCRBY', counters, 'base', 0)
    -- Redis converts the buckets back to a list when it loads them from disk.
    write_base(stored)
  end
  return 1
end

