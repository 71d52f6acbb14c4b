--!df flags=allow-undeclared-keys
-- Gives a script on Dragonfly the environment that it has on Redis. Every script starts with this
-- file, because Dragonfly reads the flag only from the first line.
--
-- KEYS   none of its own
-- ARGV   none of its own
-- Reply  none of its own
--
-- Dragonfly embeds Lua 5.4, which has moved `unpack` and distinguishes integers from floats. It also
-- returns scores as numbers, where Redis returns strings. This file changes no data, so it is safe
-- to repeat.

-- luacheck: read globals redis table.unpack, ignore 211/unpack 311/redis

local redis, unpack = redis, table.unpack or unpack

if _VERSION ~= 'Lua 5.1' then
  local returns_text = {TIME = true, ZRANGE = true, ZREVRANGE = true, ZSCORE = true}

  local function as_text(value)
    if type(value) == 'number' then return string.format('%.17g', value) end
    if type(value) == 'table' then
      for index, entry in ipairs(value) do value[index] = as_text(entry) end
    end
    return value
  end

  local function with_text_replies(run)
    return function(command, ...)
      if returns_text[command] then return as_text(run(command, ...)) end
      return run(command, ...)
    end
  end

  redis = {call = with_text_replies(redis.call), pcall = with_text_replies(redis.pcall), sha1hex = redis.sha1hex}
end

