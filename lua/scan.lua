-- Reads locks: one page of the keys with a prefix, a list of keys, or one page of the holders of a
-- shared lock.
--
-- KEYS   scan: the key prefix
--        scan_holders: the lock key
--        the others: unused
-- ARGV   scan: the SCAN cursor (0 to start). It lists only the shared holder that expires last.
--        scan_prefix: the key prefix and the SCAN cursor. It lists every shared holder.
--        read_keys, read_locks: the list of keys. Only read_locks lists every shared holder.
--        scan_holders: the expiry of the last holder on the previous page (0 to start)
-- Reply  {next cursor (0 at the end), {key, value, ms, holders, key, value, ms, holders, ..}}
--        `value` is nil for a key of another type, and long values are truncated. `ms` is the PTTL.
--        `holders` is the number of shared holders, or 0 for an exclusive lock.
--
-- A scan lists only the first page of a large shared lock, which `holders` reveals. Pages of holders are
-- in order of expiry. Expiries only increase, so scan_holders misses no holder that stays in the set.
--
-- As with SCAN, a key that exists throughout is returned at least once, and keys that are created
-- or deleted meanwhile may be missed.
--
-- This is a script so that each value and its TTL are from the same instant, and to avoid one call
-- per key. Safe to repeat.

-- Keys examined per page. This blocks a server for less than 1 ms even if all of them are locks.
local key_page_size, holder_page_size = 200, 500
-- Skipping other programs' keys is much cheaper than reading locks. A scan therefore calls SCAN up to
-- `max_scans` times, until it has found `enough_keys`.
local max_scans, enough_keys = 5, 20

local function scan(prefix, cursor)
  -- Escape glob characters.
  local pattern = string.gsub(prefix, '[*?%[%]\\]', '\\%0') .. '*'
  return call('SCAN', cursor, 'MATCH', pattern, 'COUNT', key_page_size)
end

-- Returns the members of a sorted set with scores between `from` and `to`, each before its score.
local function range_by_score(key, from, to, ...)
  local range = try('ZRANGE', key, from, to, 'BYSCORE', 'WITHSCORES', ...)
  if not range.err then return range end

  -- Redis 6.0 knows only ranks. Released ACL rules forbid the older command, so it is only a fallback.
  local lacks_option = string.find(range.err, 'not an integer', 1, true) or string.find(range.err, 'syntax error', 1, true)
  if not lacks_option then error(range.err, 0) end
  return call('ZRANGEBYSCORE', key, from, to, 'WITHSCORES', ...)
end

local function append_entry(locks, key, value, left, holders)
  local count = #locks
  locks[count + 1], locks[count + 2], locks[count + 3], locks[count + 4] = key, value, left, holders
end

-- Appends the holders of a shared lock that expire after `from`, up to about `limit` (-1: all).
-- Returns the expiry at which the next page starts, or nil after the last page.
local function append_holders(locks, key, from, limit)
  local now, count, to = now_ms(), call('ZCARD', key), nil
  from = '(' .. string.format('%.0f', math.max(from, now))
  if limit > 0 and count > limit then to = range_by_score(key, from, '+inf', 'LIMIT', limit - 1, 1)[2] end
  local holders = range_by_score(key, from, to or '+inf')
  for at = 1, #holders, 2 do append_entry(locks, key, holders[at], holders[at + 1] - now, count) end
  return to
end

local function describe_keys(keys, all, limit)
  local locks = {}
  for _, key in ipairs(keys) do
    local value = read(key)
    if value == false and all and last_holder(key) then
      append_holders(locks, key, 0, limit)
    elseif value ~= nil then
      local entry = describe_key(key, value)
      append_entry(locks, key, entry[1], entry[2], entry[3] or 0)
    end
  end
  return locks
end

local function scan_locks(prefix, cursor, all)
  local found = {}
  for _ = 1, max_scans do
    local scanned = scan(prefix, cursor)
    cursor = scanned[1]
    for _, key in ipairs(scanned[2]) do found[#found + 1] = key end
    if cursor == '0' or #found >= enough_keys then break end
  end
  return {cursor, describe_keys(found, all, holder_page_size)}
end

arity.scan = 1
operations.scan = function(prefix, cursor) return scan_locks(prefix, cursor, false) end

operations.scan_prefix = function(_, prefix, cursor) return scan_locks(prefix, cursor, true) end

operations.read_keys = function(_, lock_keys) return {'0', describe_keys(lock_keys)} end

operations.read_locks = function(_, lock_keys) return {'0', describe_keys(lock_keys, true, -1)} end

operations.scan_holders = function(key, cursor)
  if not last_holder(key) then return {'0', describe_keys({key})} end
  local locks = {}
  local to = append_holders(locks, key, tonumber(cursor), holder_page_size)
  return {to or '0', locks}
end
