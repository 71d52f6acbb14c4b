-- Tests the commands that an acquire, a renewal and a release need on this server. It changes no
-- data, unless it finds that the node has lost its counters (see quorum_counter.lua).
--
-- KEYS   an unused key with the reserved prefix
-- ARGV   an unused key to read and write, 1 to include the quorum counter (otherwise 0)
-- Reply  1, or the error of the first command that the server refuses
--
-- The tested key is not in KEYS, or Redis would reject the whole batch if the key is forbidden.
--
-- This is a script because the counter's base must not change before it is written back. Safe to
-- repeat.

-- Runs the commands that renew and release a lease on the missing key `key`.
local function probe_lease_commands(key)
  call_and_name('PTTL', key)
  call_and_name('PEXPIRE', key, 1)
  call_and_name('DEL', key)

  -- A Redis user without sorted set commands is granted no shared lock, so it renews none.
  if type(try('ZREMRANGEBYSCORE', key, 1, 1)) == 'table' then return end
  call_and_name('ZSCORE', key, 'test')
  call_and_name('ZREM', key, 'test')
end

operations.probe_writes = function(_, key, has_quorum_counter)
  -- The expiry is in the past, so no key is left. A full server refuses only a script's first write.
  set_until(key, 1, 1)
  read(key)
  if is_lock_node then probe_lease_commands(key) end
  if has_quorum_counter ~= '1' then return 1 end
  local stored = stored_base()
  if stored then
    call('HINCRBY', counters, 'base', 0)
    -- Redis converts the buckets back to a list when it loads them from disk.
    write_base(stored)
  end
  return 1
end

