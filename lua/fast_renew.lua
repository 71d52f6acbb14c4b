-- Renews exclusive leases on a node without tombstones. This is the fast path of operation N.
--
-- KEYS   the lock keys
-- ARGV   for each key, the lease value and the TTL in ms
-- Reply  for each key, {ms} with the previous TTL
--
-- Most renewals find their value, so this function is defined outside `lazy_init`. renew.lua handles
-- all other cases, and explains why this is a script. Safe to repeat.

-- luacheck: read globals call keys args key, globals reply, ignore 211/renew_matching

-- Runs up to `count` renewals, whose arguments start at `at`, and appends their entries to `reply`.
-- Stops at the first key that does not hold its value.
local function renew_matching(at, count)
  if call('ZCARD', 'redlockd:ended') > 0 then return end

  local stored = call('MGET', unpack(keys, key + 1, key + count))
  for i = 1, count do
    local lock_key, value, ttl = keys[key + i], args[at], args[at + 1]
    if stored[i] ~= value then return end

    local left = call('PTTL', lock_key)
    -- Unlike Redis, Kvrocks can expire a key during a script.
    if left == -2 then return end
    if left >= 0 and left < tonumber(ttl) then call('PEXPIRE', lock_key, ttl) end
    reply[key + i + 2] = {left}
    at = at + 2
  end
end

