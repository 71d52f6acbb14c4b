-- Ends a lease in whichever form the node stores it, optionally with a minimum hold (r).
--
-- KEYS   the lock key
-- ARGV   the lease value, its minimum-hold form, the hold time in ms (0: no minimum hold)
-- Reply  1 if the minimum hold is stored, or if the lease was removed and other holders remain
--        {receivers of the wake-up} if the lock is now free
--        {value, ms, ..} for another version of the lease, a guard or another string, otherwise 0
--
-- Only an active exclusive lease gets a minimum hold. It never outlasts the lease and is never
-- written to a missing key, because a late call would lock a free name. A shared or revoked lease
-- is deleted. If the lease value itself is revoked, the call is from an operator and deletes any
-- version.
--
-- This is a script because another holder could take the key between a GET and a SET. Safe to
-- repeat.

arity.r = 3
runs_when_full.r = true
operations.r = function(key, value, keeper, ms)
  local stored = read(key)
  local copy, left = find_copy(key, stored, value)
  if ms ~= '0' and stored == keeper then return 1 end
  if ms ~= '0' and stored == value then
    if left >= 0 then ms = math.min(left, tonumber(ms)) end
    call('SET', key, keeper, 'PX', ms)
    mark_hold(key, nil, keeper, ms)
    publish_event('handed_over', key, keeper, ms)
    if ms ~= left then wake_for_earlier_expiry(key, value) end
    return 1
  end
  if not copy or not (copy == value or not is_active(value) or copy == revoked_form(value)) then
    return describe_copy(key, stored, copy, left)
  end
  return remove_copy(key, stored, copy, '')
end

