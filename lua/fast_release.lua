-- Releases many exclusive locks in one call. This script handles most of a proxy's releases.
--
-- The script joins portability.lua, listeners.lua, this file, events.lua and fast_release_end.lua.
-- Most calls return before events.lua. That matters because every call creates each function that
-- it passes, and creating one costs as much as releasing a lock. For the same reason, lease_hash.lua
-- and hold_marks.lua replace the `#include` line, which only a server that can evict reaches.
--
-- KEYS   the lock keys
-- ARGV   the sender's proxy ID
--        the number of leading keys that need no wake-up
--        one lease value per key
--        optionally the wake channels of the remaining keys, to save computing them here
-- Reply  1 if all keys were deleted and none has waiters, otherwise one number per key:
--          0   the key does not hold the value
--          -2  the key holds a guard, which may replace the lease (see values.lua)
--          -1  deleted, but this user may not publish the wake-up
--          n   deleted, and n - 1 connections received the wake-up
--        An error that starts with UNCHANGED means that nothing was deleted. The releases can then
--        be retried one by one.
--
-- One MGET reads all keys and one DEL deletes them. This is a script because another holder could
-- take a key between the two. Safe to repeat, because values are never reused.

local count, sender, silent_count = #keys, args[1], tonumber(args[2])

-- This key exists if the server has ever been able to evict keys (see eviction.lua).
keys[count + 1] = 'redlockd:evictions:statistics'
local found = try('MGET', unpack(keys))
keys[count + 1] = nil
-- For example, this user may not access one of the keys.
if found.err then return {err = 'UNCHANGED ' .. found.err} end
-- Usually every key matches, so the list is copied only at the first mismatch.
local ours = keys
for i = 1, count do
  if found[i] ~= args[i + 2] then
    if ours == keys then ours = {unpack(keys, 1, i - 1)} end
  elseif ours ~= keys then
    ours[#ours + 1] = keys[i]
  end
end
local deleted = 0
if #ours > 0 then deleted = try('DEL', unpack(ours)) end
if type(deleted) ~= 'number' then return {err = 'UNCHANGED ' .. deleted.err} end
if deleted < #ours then
  -- A key appears twice. Report its second release as not found.
  local gone = {}
  for i = 1, count do
    if gone[keys[i]] then found[i] = false end
    gone[keys[i]] = gone[keys[i]] or found[i] == args[i + 2]
  end
end

local index_size = found[count + 1] and tonumber(try('ZCARD', 'redlockd:holds'))
if index_size and index_size > 0 then
  local write_hold_marks
  -- #include hold marks

  -- Reading a member of the index is several times cheaper than looking up one lease.
  local listed_keys
  if index_size <= 4 * count then
    listed_keys = {}
    for _, member in ipairs(try('ZRANGE', hold_index_key, 0, -1)) do listed_keys[string.sub(member, 34)] = true end
  end
  for i = 1, count do
    local may_be_hold = not listed_keys or listed_keys[keys[i]]
    if may_be_hold and found[i] == args[i + 2] then pcall(write_hold_marks, keys[i], found[i]) end
  end
end

local watchers, waiters = listeners()
local no_listeners = watchers == 0 and waiters == 0
if no_listeners and deleted == count then return 1 end
local reply = {}
for i = 1, count do
  reply[i] = found[i] == args[i + 2] and 1 or found[i] and #found[i] == 40 and string.find(found[i], '^blocked:%x+$') and -2 or 0
end
if no_listeners then return reply end

local publish_event, publish_retry, publish_wake

