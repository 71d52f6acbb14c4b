-- Acquires an exclusive lock (A), and publishes a grant that a plain SET has made (E).
--
-- KEYS   the lock key
-- ARGV   the lease value, the TTL in ms
-- Reply  A: 1 if the key was set, or {value, ms} if it holds another value
--        E: 1
--
-- Most keys are free and unwatched, so the proxy usually sends a plain SET first. It uses A after a
-- refusal, and E if the lock turns out to have watchers (see `node/pipeline/mod.rs`).
--
-- This is a script because a retry may replace the value of an earlier attempt of the same request,
-- which SET cannot compare. Only a higher attempt number wins. A late SET of an abandoned attempt
-- therefore cannot displace a later attempt. A duplicate request cannot displace the original
-- either: its caller may be gone, and its cleanup would free the holder's lock. The third part of
-- the value, the proxy's own sequence number, is not compared.
--
-- Never repeat A after a lost reply: it would find its own value and be refused.

local function parse_head(value)
  local request, attempt = string.match(value, '^(%x+)%.(%d+)%.%d+%.')
  return request, tonumber(attempt)
end

local function supersedes(value, stored)
  local request, attempt = parse_head(value)
  if not request then return false end
  local stored_request, stored_attempt = parse_head(stored)
  return stored_request == request and attempt > stored_attempt
end

local function acquire(key, value, ttl)
  -- On Kvrocks, SET NX overwrites a key of another type, such as a shared lock.
  local is_taken = is_opaque and read(key) ~= nil
  if is_taken or not call('SET', key, value, 'NX', 'PX', ttl) then
    local stored = read(key)
    if not stored or not supersedes(value, stored) then return describe_key(key, stored) end
    -- Only a release may shorten a key's TTL.
    local ms = math.max(tonumber(ttl), call('PTTL', key))
    call('SET', key, value, 'PX', ms)
    mark_hold(key, stored, value, ms)
  end
  publish_event('granted', key, value, ttl)
  return 1
end

arity.A = 2
operations.A = acquire

arity.E = 2
operations.E = function(key, value, ttl)
  -- If the value is already gone, its end has been published. A grant would be out of order.
  if read(key) == value then publish_event('granted', key, value, ttl) end
  return 1
end
