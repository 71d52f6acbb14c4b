-- Finds a lease on a node in any version, form and mode, and checks a lease (c).
--
-- KEYS   the lock key
-- ARGV   the lease value
-- Reply  {ms} with the remaining TTL if the key holds exactly this value, and it has not ended
--        {value, ms, ..} for another version or form of the lease, a guard or another string
--        0 otherwise
--
-- All values of a lease share the lease secret, the first 24 digits of the nonce. The last 8 digits
-- are the version. `lease/identity.rs` has the same rules.
--
-- This is a script so that the value and the TTL are from the same instant. Safe to repeat.

local function version_of(value)
  return tonumber(string.sub(nonce_of(value), 25), 16)
end

local function is_same_lease(value, other)
  return nonce_of(other) and secret_of(other) == secret_of(value)
end

-- Returns whether a value is neither revoked nor a minimum hold.
local function is_active(value)
  return not string.find(value, '^0000000000000000%.0%.[01]%.', 17)
end

local function revoked_form(value)
  return lease_id(value) .. '0000000000000000.0.0.' .. nonce_of(value) .. (string.match(value, ';.*') or '')
end

-- Returns the key's copy of the lease and its TTL, or nothing. `stored` is the result of `read`.
-- A shared lock is searched only if it lacks the exact value.
local function find_copy(key, stored, value)
  if stored then
    if stored == value or is_same_lease(value, stored) then return stored, call('PTTL', key) end
  elseif stored == false and last_holder(key) then
    local left = member_ttl(key, value)
    if left then return value, left end
    return find_member(key, secret_of, value)
  end
end

-- Returns whether `copy` is an earlier active version of the lease `value`.
local function is_earlier_version(copy, value)
  local ahead = (version_of(value) - version_of(copy)) % 4294967296
  return is_active(copy) and (ahead > 0 and ahead < 2147483648 or supersedes(value, copy))
end

-- Adds or extends a shared lease, unless the set has a later version or form of it. Returns that
-- member and its TTL. An earlier version is replaced, because a release deletes only one.
local function put_version(key, stored, value, ms)
  local copy, left = find_copy(key, stored, value)
  if copy == value then copy = nil end
  if copy and not is_earlier_version(copy, value) then return copy, left end
  put_member(key, value, ms, left)
  if copy then
    call('ZREM', key, copy)
    publish_event('left', key, copy, 0)
  end
end

-- Returns the reply for a key that does not hold exactly the caller's value.
local function describe_copy(key, stored, copy, left)
  if stored then return describe_key(key, stored) end
  return copy and {copy, left, 1} or guard_or_absent(key, stored)
end

arity.c = 1
operations.c = function(key, value)
  local stored = read(key)
  local copy, left = find_copy(key, stored, value)
  if copy ~= value then return describe_copy(key, stored, copy, left) end
  return reply_if_ended(key, value, left) or {left}
end

