-- Resyncs one exclusive lock on a node that may have lost data (t).
--
-- KEYS   the lock key
-- ARGV   the recovery ID, the value, its TTL on the source nodes in ms (0: delete it)
-- Reply  1 if applied, {value, ms} if another program's key blocks the write, or 0 if the node is
--        not recovering under this ID
--
-- It changes only values that redlockd wrote, and never shortens an equal value.
--
-- This is a script because a voting node must never be resynced: a delayed proxy finds a different
-- record and changes nothing. Safe to repeat, although locks then last longer.

arity.t = 3
operations.t = function(key, recovery_id, value, ms)
  if not is_joining(recovery_id) then return 0 end
  local stored = read(key)
  if ms == '0' then
    if stored == value and is_replaceable(key, stored) then
      call('DEL', key)
      mark_hold(key, stored)
    end
  elseif stored == value then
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
