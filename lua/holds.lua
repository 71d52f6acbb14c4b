-- Long holds (see `docs/lock-types.md`): write one hold (o), and read (i) or update (g) the hold
-- index. `long_hold.rs` describes the members of the index.
--
-- KEYS   o: the lock key
--        i, g: the key of the hold index
-- ARGV   o: the action, the lease value, the time in ms. The actions are:
--          extend    make the key last for this time, if it holds exactly this value
--          copy      the same for any value of the lease, and also create a missing key
--          migrate   the same as copy, but only while this node's routing table has a migration
--          a guard   the same as copy, and also replace this guard
--          drop      delete this value, or with an empty value any guard that outlasts the time
--        i: the expiry of the last member on the previous page (0 to start)
--        g: each member and its TTL in ms (0: remove it), packed as for k in scan.lua
-- Reply  o: 1 if applied, {value, ms} if the key holds something else, or 0 if the lease has ended
--        i: {member, ms, member, ms, .., next cursor (0 at the end), 0}
--        g: 1
--
-- A key and its index entry are written together. A node that has the entry but not the key has
-- therefore released the lease, and refuses a copy. A Redis user without sorted set commands stores
-- and reads no holds.
--
-- This is a script because another holder could take the key between a read and a write. Safe to
-- repeat.

local max_holds, hold_page_size = 100000, 500

-- Returns the reply that refuses a copy of `value`, or nothing if the copy may be written.
local function refuse_hold_copy(key, action, value, stored, is_indexed)
  if action == 'migrate' and not is_migrating() then return {'', 0} end
  if has_ended(key, value) or (stored == nil and is_indexed) then return 0 end
  if stored == nil or stored == action then return end
  if not stored or not is_same_lease(value, stored) then return describe_key(key, stored) end
  -- A release may have shortened the hold since the caller read it.
  if is_active(value) and not is_active(stored) then return 0 end
end

local function drop_hold(key, value, stored, ms)
  if value == '' and is_guard(stored) and call('PTTL', key) > ms then value = stored end
  if stored ~= value then return 0 end
  remove_copy(key, stored, stored, '')
  return 1
end

arity.o = 3
operations.o = function(key, action, value, ms)
  local stored = read(key)
  ms = tonumber(ms)
  if action == 'drop' then return drop_hold(key, value, stored, ms) end
  local entry = 'h' .. lease_hash(key, value) .. key
  local indexed_ms = member_ttl(hold_index_key, entry)
  if action ~= 'extend' then
    local refusal = refuse_hold_copy(key, action, value, stored, indexed_ms)
    if refusal then return refusal end
  elseif stored ~= value then
    return describe_copy(key, stored)
  elseif expire_with_last_member(hold_index_key) and call('ZCARD', hold_index_key) >= max_holds then
    error('the node stores the maximum of ' .. max_holds .. ' long holds; retry when some have ended', 0)
  end
  if stored == nil or stored == action then
    call('SET', key, value, 'PX', ms)
  elseif call('PTTL', key) < ms then
    call('PEXPIRE', key, ms)
  end
  put_member(hold_index_key, entry, ms, indexed_ms)
  return 1
end

local function read_hold_page(key, from)
  from = '(' .. string.format('%.0f', math.max(tonumber(from), now))
  local to = call('ZRANGE', key, from, '+inf', 'BYSCORE', 'LIMIT', hold_page_size - 1, 1, 'WITHSCORES')[2]
  local page = call('ZRANGE', key, from, to or '+inf', 'BYSCORE', 'WITHSCORES')
  for at = 2, #page, 2 do page[at] = page[at] - now end
  page[#page + 1], page[#page + 2] = to or '0', 0
  return page
end

arity.i = 1
operations.i = function(key, from)
  local ok, page = pcall(read_hold_page, key, from)
  return ok and page or is_denied(page) and {'0', 0} or error(page, 0)
end

arity.g = 1
operations.g = function(key, packed)
  local words = unpack_keys(packed)
  for at = 1, #words, 2 do
    local member, ms = words[at], tonumber(words[at + 1])
    if ms == 0 then
      call('ZREM', key, member)
    elseif ms > (member_ttl(key, member) or 0) then
      call('ZADD', key, now + ms, member)
    end
  end
  expire_with_last_member(key)
  return 1
end

