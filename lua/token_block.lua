-- Raises a lock node's token ceiling, the end of the designated counter's latest token block.
-- The key stores that number and the run_id of the counter that the block was reserved for.
--
-- KEYS   the ceiling key
-- ARGV   the new ceiling, the counter's run_id
-- Reply  1 if stored, or {stored value, -1} if the new ceiling is not higher
--
-- This is a script because the comparison and the write must be atomic. The ceiling never falls, so
-- two proxies cannot reserve the same block. A repeat finds its own write and is refused.

local ceiling_key = 'redlockd:fence:ceiling'

local function parse_ceiling(stored)
  return tonumber(string.match(stored, '^(%d+) %S+$')) or -1
end

arity.raise_block = 2
operations.raise_block = function(key, new, owner)
  local stored = read(key) or ''
  if tonumber(new) <= parse_ceiling(stored) then return {stored, -1} end
  call('SET', key, new .. ' ' .. owner)
  return 1
end

-- Raises the ceiling to `given`, a stored value that was read from other nodes.
local function raise_ceiling(given)
  if parse_ceiling(given) > parse_ceiling(read(ceiling_key) or '') then call('SET', ceiling_key, given) end
end
