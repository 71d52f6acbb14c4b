-- scan (K): tells a part of the locks whose keys begin alike; look (k): tells those that it is asked for.
--
-- KEYS   how the keys begin; k: of no matter
-- ARGV   K: where the last part ended (0 at first), 1 if each of those is wanted who share a lock (0: the last one); k: the keys, each after its
--        length and a colon
-- Reply  {where this part ends (0: at the end), {key, value, ms, sharers, key, value, ms, sharers, ..}}: the value is nil for a key of another type,
--        long values are cut, `ms` is what PTTL says, and `sharers` how many have the lock together (0: one has it alone)
--
-- Keys that are there all the time are told once at least, maybe twice; those that come or go meanwhile may be.
-- A script, because value and time have to be of the same instant, and because a call a key would cost hundreds of them.
-- Reads only, so it is safe to repeat.

-- Keys looked at in one part: a server is kept busy for less than a millisecond, if all of them are locks.
local some_keys = 200

local function scan(beginning, from)
  -- The characters that a pattern would read as something else.
  local pattern = string.gsub(beginning, '[*?%[%]\\]', '\\%0') .. '*'
  return call('SCAN', from, 'MATCH', pattern, 'COUNT', some_keys)
end

local function add(locks, key, value, left, sharers)
  local count = #locks
  locks[count + 1], locks[count + 2], locks[count + 3], locks[count + 4] = key, value, left, sharers
end

-- Each of those who share it.
local function add_sharers(locks, key)
  local sharers, now = call('ZRANGE', key, 0, -1, 'WITHSCORES'), clock()
  for at = 1, #sharers, 2 do
    if sharers[at + 1] - now > 0 then add(locks, key, sharers[at], sharers[at + 1] - now, #sharers / 2) end
  end
end

local function those(keys, all)
  local locks = {}
  for _, key in ipairs(keys) do
    local value = read(key)
    if value == false and all and last_sharer(key) then
      add_sharers(locks, key)
    elseif value ~= nil then
      local entry = other(key, value)
      add(locks, key, entry[1], entry[2], entry[3] or 0)
    end
  end
  return locks
end

arity.K = 2
operations.K = function(beginning, from, all)
  local scanned = scan(beginning, from)
  return {scanned[1], those(scanned[2], all == '1')}
end

-- The keys in one argument.
local function unpacked(packed)
  local keys, at = {}, 1
  while at <= #packed do
    local colon = string.find(packed, ':', at, true)
    at = colon + 1 + string.sub(packed, at, colon - 1)
    keys[#keys + 1] = string.sub(packed, colon + 1, at - 1)
  end
  return keys
end

arity.k = 1
operations.k = function(_, packed) return {'0', those(unpacked(packed), true)} end
