-- Publishes lock events for watchers and wake-ups for waiters. Both scripts include this file.
--
-- KEYS   none of its own
-- ARGV   none of its own
-- Reply  none of its own
--
-- While any proxy subscribes to `redlockd:watchers`, events go to `redlockd:watch:{n}`, where n is
-- a hash of the key from 0 to 255. A message has five lines: the event, the public lease ID, the
-- TTL in ms, the owner label and the key.
--
-- All databases of a server share these channels. The TTL therefore starts with a plus sign and as
-- many zeros as the database's number.
--
-- A proxy that subscribes to any `redlockd:wake:{n}` also subscribes to `redlockd:waiters`. A
-- release is then published on its wake channel as `sender.lease_id key`. The lease ID identifies
-- duplicates, because every node publishes the release. Waiters also poll, so a Redis user without
-- PUBLISH permission only delays them.
--
-- If a retry has acquired the lease, its release or handover first publishes `retry:request.attempt`
-- there. Unlike a wake-up, that message has no space.
--
-- This is part of the script so that events are published in the order in which they happen.
-- Repeating an operation may publish its event again.

-- Returns the channel number of a key. Must match `channel_number` in `node/mod.rs`.
local function channel(key)
  local sum = 0
  for at = 1, #key do sum = (sum * 31 + string.byte(key, at)) % 256 end
  return sum
end

-- Returns the public lease ID, a hash of the secret value.
local function lease_id(value)
  return string.sub(redis.sha1hex(value), 1, 16)
end

function publish_event(event, key, value, ms)
  if listeners() == 0 then return end
  -- A revoked value starts with the ID under which watchers know its lease.
  local id = string.find(value, '^0000000000000000%.0%.0%.', 17) and string.sub(value, 1, 16) or lease_id(value)
  local label = string.match(value, ';(.*)$') or ''
  -- `node/wire/database_events.rs` replaces this number.
  local database = 0
  local ttl = '+' .. string.rep('0', database) .. ms
  try('PUBLISH', 'redlockd:watch:' .. channel(key), table.concat({event, id, ttl, label, key}, '\n'))
end

local function wake_channel(key)
  return 'redlockd:wake:' .. channel(key)
end

-- Announces that a retry's lease has ended. An earlier attempt of its request can still be waiting
-- at a proxy that the client has left.
function publish_retry(key, value)
  local request, attempt = string.match(value, '^(%x+)%.(%d+)%.')
  if attempt and tonumber(attempt) > 1 then try('PUBLISH', wake_channel(key), 'retry:' .. request .. '.' .. attempt) end
end

-- Publishes a release to waiters. Returns the number of receivers, or -1 if PUBLISH failed.
function publish_wake(key, value, sender)
  publish_retry(key, value)
  local receivers = try('PUBLISH', wake_channel(key), sender .. '.' .. lease_id(value) .. ' ' .. key)
  return type(receivers) == 'number' and receivers or -1
end
