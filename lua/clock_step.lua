-- Extends the locks on a node whose clock stepped forward.
--
-- KEYS   the prefix of all lock keys
-- ARGV   the recovery ID, the extension in ms, the SCAN cursor (0 to start)
-- Reply  {next cursor (0 at the end), {}}, or 0 if the node is not recovering under this ID
--
-- It changes only values that redlockd wrote. Every proxy that notices the step runs it, so the
-- extensions add up. They stop at the stored `max_ttl`, which only a long hold needs to exceed.
--
-- This is a script so that a delayed proxy changes nothing on a voting node. It is safe to repeat.

-- luacheck: globals operations
-- luacheck: read globals call expire_with_last_member hold_entry hold_index_key is_bare_lease
-- luacheck: read globals is_guard is_joining is_replaceable now read record scan try

operations.extend_locks = function(prefix, recovery_id, ms, cursor)
  if not is_joining(recovery_id) then return 0 end
  local max_ttl = tonumber(string.match(record, ' max_ttl_ms=(%d+)') or math.huge)

  -- Returns the time to add to a lease that has `left` ms left.
  local function extension(left)
    return math.max(math.min(tonumber(ms), max_ttl - left), 0)
  end

  local function extend_shared(key)
    for _, value in ipairs(call('ZRANGE', key, 0, -1)) do
      call('ZINCRBY', key, extension(call('ZSCORE', key, value) - now), value)
    end
    expire_with_last_member(key)
  end

  -- A guard has no entry in the hold index, but can stand for a long hold.
  local function may_be_long_hold(key, stored, left)
    if left > max_ttl or is_guard(stored) then return true end
    return type(try('ZSCORE', hold_index_key, hold_entry(key, stored))) == 'string'
  end

  local scanned = scan(prefix, cursor)
  for _, key in ipairs(scanned[2]) do
    local left, stored = call('PTTL', key), read(key)
    if stored == false and is_replaceable(key, stored) then
      extend_shared(key)
    elseif stored and left >= 0 and (is_replaceable(key, stored) or is_bare_lease(stored, left)) then
      call('PEXPIRE', key, left + (may_be_long_hold(key, stored, left) and ms or extension(left)))
    end
  end
  return {scanned[1], {}}
end
