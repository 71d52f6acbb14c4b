-- Restores an exclusive (H) or shared (O) lease on a node that has lost it, after a renewal has
-- reached a quorum.
--
-- KEYS   the lock key
-- ARGV   the lease value, its expiry as Unix time in ms on this node's clock
-- Reply  1 if stored, or 0 if the lease has ended or the key holds a conflicting value
--
-- The expiry is absolute, so a repair that arrives late cannot revive an expired lease. This is a
-- script so that the tombstone check and the write are atomic. Safe to repeat.

-- Sets a missing key that expires at `ends_at`. Returns false if the key exists.
local function set_until(key, value, ends_at)
  local result = try('SET', key, value, 'NX', 'PXAT', ends_at)
  if not (result and result.err) then return result end
  if not string.find(result.err, 'syntax error', 1, true) then error(result.err, 0) end

  -- Redis 6.0 lacks the option. The oldest ACL rules forbid PEXPIREAT, so this is only a fallback.
  return call('SET', key, value, 'NX', 'PX', math.max(ends_at - now, 1)) and call('PEXPIREAT', key, ends_at)
end

arity.H = 2
operations.H = function(key, value, ends_at)
  -- See `is_taken` in acquire.lua.
  if is_opaque and read(key) ~= nil then return 0 end
  if not has_ended(key, value) and set_until(key, value, ends_at) then return 1 end
  return 0
end

arity.O = 2
operations.O = function(key, value, ends_at)
  local ms, stored = ends_at - now, read(key)
  if ms <= 0 or not may_share(key, stored) or has_ended(key, value) then return 0 end
  return put_version(key, stored, value, ms) and 0 or 1
end

