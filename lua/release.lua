-- Deletes a key if it holds the lease value (R), and also wakes waiters (W).
--
-- KEYS   the lock key
-- ARGV   the lease value; for W also the sender's proxy ID
-- Reply  R: 1 if deleted
--        W: {receivers of the wake-up} if deleted (-1: this user may not publish)
--        both: 0 if the key does not hold the value, or {guard, ms, ..} if it holds a guard, which
--        may replace the lease
--
-- Most releases use fast_release.lua. These operations handle releases that must follow another
-- operation in their batch, and those that the fast path could not run.
--
-- This is a script because another holder could take the key between a GET and a DEL. Safe to
-- repeat, because values are never reused.

local function release(key, value)
  if read(key) ~= value then return false end
  call('DEL', key)
  mark_hold(key, value)
  return true
end

arity.R = 1
operations.R = function(key, value)
  if not release(key, value) then return guard_or_absent(key, read(key)) end
  publish_event('released', key, value, 0)
  return 1
end

arity.W = 2
operations.W = function(key, value, sender)
  if not release(key, value) then return guard_or_absent(key, read(key)) end
  publish_event('released', key, value, 0)
  local _, waiters = listeners()
  return {waiters > 0 and publish_wake(key, value, sender) or 0}
end
