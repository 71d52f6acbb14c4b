-- Writes the destination copy of an exclusive (h) or shared (q) lease during a prefix migration.
--
-- KEYS   the lock key
-- ARGV   the lease value, the TTL in ms, the quorum counter bucket (empty: do not count), the
--        lease's previous value
-- Reply  1 if the lease is stored, or {number} with the bucket's new value if a bucket was given
--        {value, ms} if the key holds a conflicting value
--        0 if the lease has ended, or no migration is running according to this node
--
-- The caller holds the lock in the source group, so no one else can hold it in this group. The TTL
-- is never shortened. The request can arrive after the lease was released in this group. A
-- tombstone then stops it during the migration, and the routing table afterwards.
--
-- This is a script because the comparison and the write must be atomic. Safe to repeat.

-- Prefixes are percent-encoded in the table, so these characters only appear as migration phases.
local function is_migrating()
  return string.find(record, ' routes=%S*[~^!+]')
end

local function refuses_copy(key, value)
  return not is_migrating() or has_ended(key, value)
end

arity.q = 4
runs_when_full.q = true
operations.q = function(key, value, ttl, bucket, old)
  if refuses_copy(key, value) then return 0 end
  local least = bucket ~= '' and base()
  local result = operations.Z(key, value, ttl, old)
  if result == 0 or (result[1] == shared_guard and result[3]) then
    local later, left = put_version(key, read(key), value, ttl)
    if later then return {later, left, 1} end
    publish_event('joined', key, value, ttl)
  elseif #result > 1 then
    return result
  end
  return least and {count(bucket, least)} or 1
end

arity.h = 4
runs_when_full.h = true
operations.h = function(key, value, ttl, bucket, old)
  if refuses_copy(key, value) then return 0 end
  -- Read the base before writing, so that a node without counters grants nothing.
  local least = bucket ~= '' and base()
  local stored = read(key)
  local is_ours = stored == value or stored == old or (stored and supersedes(value, stored))
  if stored ~= nil and not is_ours then return describe_key(key, stored) end
  local ms = math.max(tonumber(ttl), stored and call('PTTL', key) or 0)
  call('SET', key, value, 'PX', ms)
  if stored and stored ~= value then mark_hold(key, stored, value, ms) end
  if stored ~= value then publish_event('granted', key, value, ttl) end
  return least and {count(bucket, least)} or 1
end

