-- Compares and swaps the node's membership record, which holds its own incarnation ID and those
-- of the other nodes. A server's first record also gets an eviction baseline. A node that votes again
-- loses the marker that eviction.lua adds to its hold index.
--
-- KEYS   the record key
-- ARGV   the expected record (empty: none), the new record, the token ceiling as other nodes store
--        it (empty: leave it unchanged)
-- Reply  1 if the record was replaced, or 0 if it differs from the expected one
--
-- This is a script because the node could be flushed, or another proxy could write, between the
-- read and the write. A proxy may admit a recovering node only under the recovery ID that it saw.
-- The node may vote only with the other nodes' ceiling, so the record stays unchanged if the
-- ceiling cannot be written. Safe to repeat: the second call finds a different record.

arity.swap_record = 3
operations.swap_record = function(key, expected, new, given)
  if (read(key) or '') ~= expected then return 0 end
  local function write()
    if given ~= '' then raise_ceiling(given) end
    call('SET', key, new)
  end
  -- A server that restarts with its data can be full, and its leases need its vote.
  if expected ~= '' and string.find(expected .. new, ' joining=', 1, true) then even_if_full(write) else write() end
  if string.find(expected, ' joining=', 1, true) and not string.find(new, ' joining=', 1, true) then
    try('ZREM', 'redlockd:holds', 'evicted')
  end

  -- A server without redlockd's keys has evicted no lock so far (see eviction.lua).
  if expected == '' and not read('redlockd:identity') and not read('redlockd:evictions') then
    local stats = try('INFO', 'stats')
    local evicted = type(stats) == 'string' and string.match(stats, '\nevicted_keys:([1-9]%d*)')
    if evicted then call('SET', 'redlockd:evictions', run_id .. ' ' .. evicted) end
  end
  record = new
  return 1
end

-- Returns whether this node is still recovering under the given ID.
local function is_joining(recovery_id)
  return string.find(record, ' joining=' .. recovery_id .. ' ', 1, true)
end
