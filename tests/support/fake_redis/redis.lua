-- Emulates the Redis scripting environment. The arguments are a function that runs a command and a
-- SHA-1 function. Returns a function that runs a script. Failed commands and failed scripts both
-- return a table with an `err` field.

local run, sha1hex = ...
local plain_pcall = pcall

redis = {pcall = run, sha1hex = sha1hex}

function redis.call(...)
  local reply = run(...)
  if type(reply) == 'table' and reply.err then error(reply, 0) end
  return reply
end

-- As in Redis 7 and later, `pcall` returns a command's error as a string.
local function unpack_error(ok, result, ...)
  if not ok and type(result) == 'table' and type(result.err) == 'string' then return ok, result.err end
  return ok, result, ...
end

function pcall(...)
  return unpack_error(plain_pcall(...))
end

-- These globals are reassigned before every call, as on a real server.
KEYS, ARGV = {}, {}
print, dofile, loadfile = nil, nil, nil

setmetatable(_G, {
  __newindex = function() error('Attempt to modify a readonly table', 2) end,
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
  end,
})

return function(script)
  local ok, result = pcall(script)
  if ok then return result end
  return {err = type(result) == 'string' and string.match(result, '^%u+ ') and result or 'ERR ' .. tostring(result)}
end
