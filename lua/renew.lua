-- Renews a lease that was granted as exclusive (N): extends the key's TTL if it holds the lease value.
--
-- KEYS   the lock key
-- ARGV   the lease value, the TTL in ms
-- Reply  {ms} with the previous TTL, 0 if the key is missing or the lease has ended, or {value, ms}
--        for another value
--        {value, ms, 1} if the lease was downgraded, and has been renewed as shared
--
-- This is a script because another holder could take the key between a GET and a PEXPIRE. The TTL
-- is never shortened. Safe to repeat.

arity.N = 2
runs_when_full.N = true
operations.N = function(key, value, ttl)
  local stored = read(key)
  if stored == nil then return 0 end
  if stored == false then return as_downgraded('P', key, value, ttl) end
  if stored ~= value then return describe_key(key, stored) end
  local left = call('PTTL', key)
  local ended = reply_if_ended(key, stored, left)
  if ended then return ended end
  if left >= 0 and left < tonumber(ttl) then call('PEXPIRE', key, ttl) end
  return {left}
end
