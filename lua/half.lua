-- half (h): lets a lease stand here too, whose lock is on its way from one group of nodes to another.
--
-- KEYS   the lock's key
-- ARGV   its value, the TTL in ms, the bucket of the quorum counter (nothing: it does not count), the value that it had before
-- Reply  1 it stands, {number} the same, and the bucket stands there now; {value, ms} another one is there
--
-- Whoever asks has the lock in the group where it was, so nobody else has it here. A script, because comparing and writing have to be one step.
-- Never shortens the time of a key. Safe to repeat.

arity.h = 4
operations.h = function(key, value, ttl, bucket, old)
  -- Before anything is written: a node that is not brought up grants nothing.
  local least = bucket ~= '' and base()
  local stored = read(key)
  local is_ours = stored == value or stored == old or (stored and supersedes(value, stored))
  if stored ~= nil and not is_ours then return other(key, stored) end
  call('SET', key, value, 'PX', math.max(tonumber(ttl), stored and call('PTTL', key) or 0))
  if stored ~= value then tell('granted', key, value, ttl) end
  return least and {count(bucket, least)} or 1
end

