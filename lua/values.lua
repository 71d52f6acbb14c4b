-- values: recognizes the values that redlockd writes, and describes the content of a key.
--
-- KEYS   none of its own
-- ARGV   none of its own
-- Reply  none of its own
--
-- Part of the batch script. Safe to repeat. `foreign_value.rs` has the same rules.

local shared_guard = '00000000000000000000000000000000.blocked'

local function is_guard(value)
  return value and #value == 40 and string.find(value, '^blocked:%x+$')
end

-- Returns whether a value has our request head or owner label. Other programs also write 32 bare
-- hex digits.
local function is_lease(value)
  local first, rest = string.match(value, '^(%x*)(.*)$')
  if #first ~= 32 then return false end
  return string.find(rest, '^;.') or #(string.match(rest, '^%.%d+%.%d+%.(%x+)') or '') == 32
end

-- Returns whether a value with this TTL may be a lease of the first versions, which wrote 32 bare hex
-- digits.
local function is_bare_lease(value, left)
  if #value ~= 32 or string.find(value, '%X') or left < 0 then return false end
  return left <= tonumber(string.match(record, ' max_ttl_ms=(%d+)') or left)
end

-- Returns the shared holder whose lease ends last, and that time. Returns nothing for other keys,
-- including the sorted sets of other programs.
function last_holder(key)
  local last = try('ZREVRANGE', key, 0, 0, 'WITHSCORES')
  local member, ends = last[1], last[2]
  if not member then return end
  if member == shared_guard or is_lease(member) then return member, ends end
  -- A set of bare leases expires with its last member. The tolerance of an hour allows for a server
  -- that was suspended during this script.
  local left = call('PTTL', key)
  if is_bare_lease(member, left) and math.abs(ends - now_ms() - left) < 3600000 then return member, ends end
end

-- Returns the reply for a key that holds `value` (false: no string) instead of the caller's lease.
-- Long values of other programs are truncated.
local function describe_key(key, value)
  local left, holder, ends = call('PTTL', key)
  if value == false then holder, ends = last_holder(key) end
  if not holder then return {value and string.sub(value, 1, 256), left} end
  -- An interrupted script may have left the set without an expiry.
  if left < 0 then
    call('PEXPIREAT', key, ends)
    left = math.max(call('PTTL', key), 0)
  end
  local holders = call('ZCARD', key)
  if holders < 2 or not call('ZSCORE', key, shared_guard) then return {holder, left, holders} end
  -- A guard is reported only if the set has no holder.
  if holder == shared_guard then
    local second = call('ZREVRANGE', key, 0, 1, 'WITHSCORES')
    if second[4] - now_ms() <= 0 then return {holder, left, 1} end
    holder, left = second[3], second[4] - now_ms()
  end
  return {holder, left, holders - 1}
end

-- Returns the reply for a lease that a key does not hold: the guard that may replace it, or 0.
local function guard_or_absent(key, stored)
  if is_guard(stored) then return describe_key(key, stored) end
  local ends = stored == false and try('ZSCORE', key, shared_guard)
  if type(ends) == 'string' and ends - now_ms() > 0 then return {shared_guard, ends - now_ms(), 1} end
  return 0
end

-- Returns the reply for a stored copy of a lease that a tombstone has ended, or nothing. Such a copy
-- has missed the end, or comes from a delayed acquire, which cannot check the tombstones.
local function reply_if_ended(key, copy, left)
  if has_tombstones == nil then
    local count = try('ZCARD', tombstone_key)
    has_tombstones = type(count) == 'number' and count > 0
  end
  if not has_tombstones then return end
  if not describe_ended then init_rare_operations() end
  return describe_ended(key, copy, left)
end

-- The function of hold_marks.lua, once this call has needed it.
local write_hold_marks

-- Updates the marks of long holds (see hold_marks.lua) after the value `old` has left a key, and `new`
-- was stored there for `ms`. Either value can be nil. Every operation that deletes, replaces or
-- shortens a lease must call this.
local function mark_hold(key, old, new, ms)
  -- A guard stands for the hold that it replaces.
  if not can_evict or is_guard(new) or new == shared_guard then return end
  if not write_hold_marks then
    if (tonumber(try('ZCARD', 'redlockd:holds')) or 0) == 0 then return end
    -- #include hold marks
  end

  -- The key has already changed, so the operation must succeed.
  if old and old ~= new then pcall(write_hold_marks, key, old) end
  if new then pcall(write_hold_marks, key, new, now_ms() + ms) end
end

-- Runs the shared variant of an operation on a downgraded lease. A success is returned as
-- {value, ms, 1}, so that the proxy learns the lease's mode.
local function as_downgraded(name, key, value, ...)
  local entry = operation_for(name)(key, value, ...)
  return entry ~= 0 and #entry == 1 and {value, entry[1], 1} or entry
end

-- Returns whether resync may overwrite or delete a key.
local function is_replaceable(key, stored)
  if stored == nil then return true end
  if stored == false then return last_holder(key) end
  return is_lease(stored) or (is_guard(stored) and call('PTTL', key) >= 0)
end

