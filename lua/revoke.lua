-- Revokes a lease (U): replaces its value with the revoked form and keeps the TTL.
--
-- KEYS   the lock key
-- ARGV   the revoked value, the lease value
-- Reply  {ms} with the remaining TTL if the key holds the lease in any version, form or mode
--        {value, ms, ..} for another string or a guard, otherwise 0
--
-- Renewals no longer find the lease. The lock becomes free when the lease expires or its holder
-- releases it. Another version gets its own revoked form, so that its holder can release it.
-- A minimum hold keeps its form, so that a repeated release cannot end it. Watchers get no event,
-- because the lock keeps its holder.
--
-- This is a script because another holder could take the key between a GET and a SET. Safe to
-- repeat.

arity.U = 2
runs_when_full.U = true
operations.U = function(key, value, old)
  local stored = read(key)
  local copy, left = find_copy(key, stored, old)
  if not copy then return describe_copy(key, stored) end
  if copy == value or not is_active(copy) then return {left} end
  if copy ~= old then value = revoked_form(copy) end
  if stored then
    call('SET', key, value, 'KEEPTTL')
  else
    put_member(key, value, left)
    call('ZREM', key, copy)
  end
  return {left}
end

