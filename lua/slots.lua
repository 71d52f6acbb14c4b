-- Reports which slots of a semaphore are taken (s). The cheaper form (v) is for a request that holds
-- no slot and does not wait.
--
-- KEYS   the semaphore key, which is also the key of slot 0
-- ARGV   the number of slots, the value prefix of the calling request (may be empty)
-- Reply  {states, ms}. `states` has one character per slot: 0 free, 1 taken, 2 taken by the calling
--        request. If all slots are taken, `ms` is the shortest TTL. It is -1 if a slot is free or
--        none expires. If all slots are taken, v reports no 2 and reads only the first TTLs.
--
-- A call reads all slots of a semaphore once, and later only those that its other operations have
-- used. TTLs cost one command each, so they are read only if no slot is free. This is a script to
-- avoid sending up to a thousand values to the proxy. Safe to repeat.

-- The semaphores that this call has read, by slot count and key.
local semaphores = {}

local function read_semaphore(key, slots)
  local slot_keys = {key}
  -- Appending a digit to an earlier key is faster than formatting a number.
  local digits = {[0] = '0', '1', '2', '3', '4', '5', '6', '7', '8', '9'}
  for slot = 1, slots - 1 do
    local digit = slot % 10
    local start = slot < 10 and key .. '#' or slot_keys[(slot - digit) / 10 + 1]
    slot_keys[slot + 1] = start .. digits[digit]
  end
  return {keys = slot_keys, values = call('MGET', unpack(slot_keys)), ttls = {}}
end

-- Reads the slots again that the operations from `first` to `last` in KEYS have used.
local function reread_used_slots(semaphore, first, last)
  for index = first, last do
    local used = keys[index]
    local at = used == semaphore.keys[1] and 1 or tonumber(string.match(used, '#(%d+)$') or 0) + 1
    if semaphore.keys[at] == used then
      local value = read(used) or false
      if value ~= semaphore.values[at] then semaphore.states = nil end
      semaphore.values[at] = value
      semaphore.ttls[at] = nil
      semaphore.shortest_ttl = nil
    end
  end
end

-- Computes the states for a request that has no slot, and the slots of the other requests.
local function index_slots(semaphore)
  local states, first_slot, next_slot = {}, {}, {}
  local values = semaphore.values
  for at = 1, #values do
    local value = values[at]
    states[at] = value and '1' or '0'
    if value then
      local request = request_of(value)
      next_slot[at] = first_slot[request]
      first_slot[request] = at
    end
  end
  semaphore.states = table.concat(states)
  semaphore.first_slot = first_slot
  semaphore.next_slot = next_slot
end

-- Returns the shortest TTL of the first `count` slots.
local function shortest_ttl(semaphore, count)
  local shortest, ttls, slot_keys = -1, semaphore.ttls, semaphore.keys
  for at = 1, count do
    local left = ttls[at] or call('PTTL', slot_keys[at])
    ttls[at] = left
    if left >= 0 and (shortest < 0 or left < shortest) then shortest = left end
  end
  return shortest
end

local function current_semaphore(key, slots)
  -- `reply` has an entry for each earlier operation, which gives this one's index in KEYS.
  local index = #reply - 1
  local name = slots .. ' ' .. key
  local semaphore = semaphores[name] or read_semaphore(key, slots)
  reread_used_slots(semaphore, (semaphore.last_query or index) + 1, index - 1)
  semaphore.last_query = index
  semaphores[name] = semaphore
  return semaphore
end

arity.s = 2
operations.s = function(key, slots, request)
  -- An earlier attempt of the request may have left a shared holder.
  if slots == '1' and request ~= '' and last_holder(key) and find_member(key, request_of, request) then
    return {'2', call('PTTL', key)}
  end

  local semaphore = current_semaphore(key, slots)
  if not semaphore.states then index_slots(semaphore) end

  local states = semaphore.states
  local at = request ~= '' and semaphore.first_slot[request]
  while at do
    states = string.sub(states, 1, at - 1) .. '2' .. string.sub(states, at + 1)
    at = semaphore.next_slot[at]
  end
  if string.find(states, '0', 1, true) then return {states, -1} end

  semaphore.shortest_ttl = semaphore.shortest_ttl or shortest_ttl(semaphore, #states)
  return {states, semaphore.shortest_ttl}
end

arity.v = 2
operations.v = function(key, slots, request)
  local sample_size = 64
  local semaphore = current_semaphore(key, slots)
  local values = semaphore.values
  if #values <= sample_size then return operations.s(key, slots, request) end

  for at = 1, #values do
    if not values[at] then return operations.s(key, slots, request) end
  end
  return {string.rep('1', #values), shortest_ttl(semaphore, sample_size)}
end

