-- Counts the connections that subscribe to lock events. Both scripts include this file.
--
-- KEYS   none of its own
-- ARGV   none of its own
-- Reply  none of its own
--
-- One PUBSUB NUMSUB per call is cheaper than publishing without subscribers. It runs inside the
-- script so that no event is missed: a proxy that subscribed earlier receives the event, and one
-- that subscribes later sees the result when it reads the key. Safe to repeat.

local call, try, keys, args = redis.call, redis.pcall, KEYS, ARGV

-- The subscriber counts, cached for this call.
local watchers, waiters

-- Returns the subscriber counts for all events and for releases only (see events.lua).
local function listeners()
  if not watchers then
    local counts = try('PUBSUB', 'NUMSUB', 'redlockd:watchers', 'redlockd:waiters')
    -- If the script may not run PUBSUB, it must publish every event.
    watchers = type(counts[2]) == 'number' and counts[2] or 1
    waiters = type(counts[4]) == 'number' and counts[4] or 1
  end
  return watchers, waiters
end

