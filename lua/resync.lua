-- Resyncs one lease on a node that may have lost data: stores or deletes an exclusive lease or a
-- shared holder.
--
-- KEYS   the lock key
-- ARGV   the recovery ID, the value, and to store it its TTL on the source nodes in ms
-- Reply  1 if applied, {value, ms} if another program's key blocks the write, or 0 if the node is
--        not recovering under this ID
--
-- It changes only values that redlockd wrote, and never shortens an equal value.
--
-- This is a script because a voting node must never be resynced: a delayed proxy finds a different
-- record and changes nothing. Safe to repeat, although locks then last longer.

operations.resync_lock = function(key, recovery_id, value, ms)
  if not is_joining(recovery_id) then return 0 end
  local stored = read(key)
  if stored == value then
    local left = call('PTTL', key)
    if left >= 0 and left < tonumber(ms) then call('PEXPIRE', key, ms) end
    -- The index that the resync has copied can have outdated marks.
    mark_hold(key, nil, value, math.max(left, tonumber(ms)))
  elseif is_replaceable(key, stored) then
    call('SET', key, value, 'PX', ms)
    mark_hold(key, stored, value, ms)
  else
    return describe_key(key, stored)
  end
  return 1
end

operations.resync_drop = function(key, recovery_id, value)
  if not is_joining(recovery_id) then return 0 end
  if read(key) == value and is_replaceable(key, value) then
    call('DEL', key)
    mark_hold(key, value)
  end
  return 1
end

-- Replaces an exclusive lease, but never another program's key.
operations.resync_share = function(key, recovery_id, value, ms)
  if not is_joining(recovery_id) then return 0 end
  local is_shared = last_holder(key)
  if not is_shared then
    local stored = read(key)
    if stored ~= value and not is_replaceable(key, stored) then return describe_key(key, stored) end
    call('DEL', key)
    mark_hold(key, stored, value, ms)
  end
  put_member(key, value, ms, is_shared and member_ttl(key, value))
  return 1
end

operations.resync_unshare = function(key, recovery_id, value)
  if not is_joining(recovery_id) then return 0 end
  if last_holder(key) then
    call('ZREM', key, value)
    expire_with_last_member(key)
  end
  return 1
end

