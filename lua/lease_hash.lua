-- Identifies a lease in the hold index and in tombstones. Both scripts include this file.
--
-- KEYS   none of its own
-- ARGV   none of its own
-- Reply  none of its own
--
-- `lease/identity.rs` and `lease/tombstone.rs` have the same rules. This file changes no data, so it
-- is safe to repeat.

-- luacheck: ignore 211/hold_index_key 211/lease_hash

local hold_index_key = 'redlockd:holds'

-- Returns the nonce of a value, or nil if redlockd did not write the value.
local function nonce_of(value)
  local nonce = string.match(value, '^%x+%.%d+%.%d+%.(%x+)') or string.match(value, '^%x+')
  return nonce and #nonce == 32 and nonce or nil
end

-- Returns the lease secret, which all values of a lease share. Empty for another program's value.
local function secret_of(value)
  return string.sub(nonce_of(value) or '', 1, 24)
end

local function lease_hash(key, value)
  return string.sub(redis.sha1hex(secret_of(value) .. key), 1, 32)
end

