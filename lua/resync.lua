-- Recovery operations: resync one exclusive lock on a node that may have lost data (t), and extend
-- all locks on a node whose clock stepped forward (l).
--
-- KEYS   t: the lock key
--        l: the prefix of all lock keys
-- ARGV   t: the recovery ID, the value, its TTL on the source nodes in ms (0: delete it)
--        l: the recovery ID, the extension in ms, the SCAN cursor (0 to start)
-- Reply  t: 1 if applied, or {value, ms} if another program's key blocks the write
--        l: {next cursor (0 at the end), {}}
--        both: 0 if the node is not recovering under this ID
--
-- Both change only values that redlockd wrote, and t never shortens an equal value.
--
-- This is a script because a voting node must never be resynced: a delayed proxy finds a different
-- record and changes nothing. Safe to repeat, although locks then last longer.

arity.t = 3
operations.t = function(key, recovery_id, value, ms)
  if not is_joining(recovery_id) then return 0 end
  local stored = read(key)
  if ms == '0' then
    if stored == value and is_replaceable(key, stored) then call('DEL', key) end
  elseif stored == value then
    local left = call('PTTL', key)
    if left >= 0 and left < tonumber(ms) then call('PEXPIRE', key, ms) end
  elseif is_replaceable(key, stored) then
    call('SET', key, value, 'PX', ms)
  else
    return describe_key(key, stored)
  end
  return 1
end

arity.l = 3
operations.l = function(prefix, recovery_id, ms, cursor)
  if not is_joining(recovery_id) then return 0 end
  local scanned = scan(prefix, cursor)
  for _, key in ipairs(scanned[2]) do
    local left, stored = call('PTTL', key), read(key)
    if is_replaceable(key, stored) or (stored and is_bare_lease(stored, left)) then
      for _, value in ipairs(stored == false and call('ZRANGE', key, 0, -1) or {}) do call('ZINCRBY', key, ms, value) end
      if left >= 0 then call('PEXPIRE', key, left + ms) end
    end
  end
  return {scanned[1], {}}
end
