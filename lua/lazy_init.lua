-- Opens `lazy_init`, which defines the operations on first use. Its body spans all following files
-- and ends in batch_end.lua.
--
-- KEYS   none of its own
-- ARGV   none of its own
-- Reply  none of its own
--
-- Redis runs the whole script on every call, and defining all operations takes longer than running
-- a few. Token requests and most renewals skip that cost. The helpers are local to `lazy_init`,
-- because each upvalue adds to the cost of creating a function. Safe to repeat.

function lazy_init()

if helpers then return helpers end
local operations, arity = {}, {}
local error_text, read, now_ms, last_holder, publish_event, publish_wake, init_rare_operations, run_operations
local tombstone_key, has_tombstones, describe_ended = 'redlockd:ended', nil, nil

-- Converts an error that pcall caught to a string.
function error_text(error)
  return type(error) == 'table' and error.err or tostring(error)
end

-- Calls `write`, which must be safe to repeat, also on a server that is out of memory. Such a server
-- accepts DEL, and then all further writes of the script. The deleted key is always unused.
local function even_if_full(write, ...)
  local ok, result = pcall(write, ...)
  if ok then return result end
  if not string.find(error_text(result), 'OOM ', 1, true) then error(result, 0) end
  call('DEL', 'redlockd:trial')
  return write(...)
end

-- Returns the named operation. Most batches need none of those that shared_lock.lua and the later
-- files define.
local function operation_for(letter)
  if not operations[letter] then init_rare_operations() end
  return operations[letter]
end

-- Returns the string value of a key, `nil` if it is missing, or `false` if it has another type.
function read(key)
  local value = try('GET', key)
  if type(value) == 'table' then
    if string.find(value.err, 'WRONGTYPE', 1, true) then return false end
    error(value.err, 0)
  end
  -- Redis converts a nil reply to false.
  if value == false then return nil end
  return value
end

-- Returns this node's time at the start of the call, as Unix time in ms.
function now_ms()
  return reply[1] * 1000 + math.floor(reply[2] / 1000)
end

