-- Adopts a lease (D): replaces its old value with the value that the adopting proxy chose.
--
-- KEYS   the lock key
-- ARGV   the new value, the TTL in ms, the old value
-- Reply  {ms} with the previous TTL, if the key held the old value, the new value, or the value of
--        an earlier attempt of this adoption
--        {value, ms, 1} if the lease was downgraded, and has been adopted as shared
--        0 if the key is missing or the lease has ended
--        {value, ms} if the key holds another value
--
-- A missing key stays missing and does not count for the adoption. The proxy repairs it once the
-- adoption has succeeded. The TTL is never shortened.
--
-- This is a script because another holder could take the key between a GET and a SET. Safe to
-- repeat.

arity.D = 3
runs_when_full.D = true
operations.D = function(key, value, ttl, old)
  local stored = read(key)
  if stored == false then return as_downgraded('Z', key, value, ttl, old) end
  if stored == nil then return 0 end
  if stored ~= old and stored ~= value and not (stored and supersedes(value, stored)) then return describe_key(key, stored) end
  local left = call('PTTL', key)
  local ended = reply_if_ended(key, stored, left)
  if ended then return ended end
  call('SET', key, value, 'PX', math.max(tonumber(ttl), left))
  if stored ~= value then publish_event('handed_over', key, value, ttl) end
  return {left}
end
