-- Stores tombstones (e) and reads one page of them (f). A tombstone records that a lease has ended
-- although some node may still store it. `tombstone.rs` describes the members.
--
-- KEYS   the tombstone key
-- ARGV   e: the members, separated by spaces, their TTL in ms, and the lock key if there is only one
--        f: the number of members to skip, starting with the one that expires last
-- Reply  e: 1
--        f: {member, ms, member, ms, ..}, which is empty after the last page
--
-- The key is a sorted set, scored with each member's expiry on this node's clock. A Redis user
-- without sorted set commands stores and reads no tombstones. The tombstone of a long hold is also
-- stored in the hold index, until the hold would have ended.
--
-- This is a script so that the set expires with its last member. Safe to repeat.

local tombstone_key, max_tombstones, tombstone_page_size = 'redlockd:ended', 100000, 500
local hold_index_key = 'redlockd:holds'

local function lease_hash(key, value)
  return string.sub(redis.sha1hex(string.sub(nonce_of(value), 1, 24) .. key), 1, 32)
end

-- Returns whether a tombstone forbids restoring or copying `value`. A delayed write can carry an
-- earlier version than the one in the tombstone, so the next three versions are checked too.
local function has_tombstone(set, key, value)
  local count = try('ZCARD', set)
  if type(count) ~= 'number' or count == 0 then return false end
  local hash = lease_hash(key, value)
  local members = {'d' .. hash}
  if is_active(value) then
    members[2] = 'c' .. hash
    for later = 0, 3 do
      local version = (tonumber(string.sub(nonce_of(value), 25), 16) + later) % 4294967296
      members[#members + 1] = string.format('r%s%04x%04x', hash, math.floor(version / 65536), version % 65536)
    end
  end
  for _, member in ipairs(members) do
    if type(try('ZSCORE', set, member)) == 'string' then return true end
  end
  return false
end

local function has_ended(key, value)
  return has_tombstone(tombstone_key, key, value) or has_tombstone(hold_index_key, key, value)
end

-- Returns whether an error means that this Redis user may not run a command or access a key.
local function is_denied(problem)
  local text = error_text(problem)
  return string.find(text, 'NOPERM', 1, true) or string.find(text, 'ACL', 1, true) or string.find(text, 'The user executing', 1, true)
end

-- Runs a command on `words` in chunks, because Lua limits the number of arguments in one call.
local function call_in_chunks(words, run)
  for first = 1, #words, 1000 do run(unpack(words, first, math.min(first + 999, #words))) end
end

-- Stores the tombstones of `count` operations, whose arguments start at `at`. While a node is down,
-- every release has one, so they share their commands.
local function add_tombstones(key, at, count)
  local has_holds, scored, ms, ends = call('ZCARD', hold_index_key) > 0, {}
  for i = at, at + 3 * (count - 1), 3 do
    local members, lock_key = args[i], args[i + 2]
    local hold_ms = has_holds and lock_key ~= '' and member_ttl(hold_index_key, 'h' .. string.sub(members, 2, 33) .. lock_key)
    if hold_ms then call('ZADD', hold_index_key, now + hold_ms, members) end
    if args[i + 1] ~= ms then ms, ends = args[i + 1], string.format('%.0f', now + args[i + 1]) end
    for member in string.gmatch(members, '%S+') do
      scored[#scored + 1], scored[#scored + 2] = ends, member
    end
  end
  -- Moving a member to a page that a resync has already read would hide it from that resync.
  call_in_chunks(scored, function(...) call('ZADD', key, 'NX', ...) end)
  local last = expire_with_last_member(key)
  local excess = call('ZCARD', key) - max_tombstones
  if excess <= 0 then return end
  -- The marker outlasts every dropped tombstone. A resync that finds it copies fewer leases.
  call('ZADD', key, last, 'overflow')
  local dropped = {}
  for _, member in ipairs(call('ZRANGE', key, 0, excess)) do
    if member ~= 'overflow' then dropped[#dropped + 1] = member end
  end
  call_in_chunks(dropped, function(...) call('ZREM', key, ...) end)
end

arity.e = 3
-- Unlike the other operations, this one runs once for a whole run. See batch_end.lua.
operations.e = function(key, at, count)
  local ok, problem = pcall(add_tombstones, key, at, count)
  if not ok and not is_denied(problem) then return error_text(problem) end
  return 1
end

arity.f = 1
operations.f = function(key, skip)
  local ok, page = pcall(call, 'ZREVRANGE', key, skip, skip + tombstone_page_size - 1, 'WITHSCORES')
  if not ok then return is_denied(page) and {} or error(page, 0) end
  for at = 2, #page, 2 do page[at] = math.max(page[at] - now, 0) end
  -- The marker moves whenever it is renewed, so every page reports it.
  local overflow = #page > 0 and tonumber(try('ZSCORE', key, 'overflow') or nil)
  if overflow then page[#page + 1], page[#page + 2] = 'overflow', math.max(overflow - now, 0) end
  return page
end

