-- The frame of the batch script: the functions that enclose the operation files, and the main loop.
-- `node/wire/scripts.rs` replaces each `#include` line with a list of files.
--
-- KEYS   see batch.lua
-- ARGV   see batch.lua
-- Reply  see batch.lua
--
-- Redis runs the whole script on every call, and defining all operations takes longer than running
-- a few. Token requests and most renewals therefore define none, and most other calls only the
-- common ones. The helpers are local to `lazy_init`, because each upvalue adds to the cost of
-- creating a function.

-- luacheck: globals can_evict key record reply init_rare_operations
-- luacheck: read globals args keys try is_lock_node renew_matching run_operations take_tokens

-- The result of `lazy_init`, once it has run.
local dispatch

-- Defines the common operations on first use. Returns the function that runs operations.
local function lazy_init()
  if dispatch then return dispatch end

  -- #include common operations

  function init_rare_operations()
    -- #include rare operations
  end

  dispatch = run_operations
  return dispatch
end

-- Every vote carries the record, so that a node that has just been flushed cannot vote. A key of
-- another type reads as missing.
local block
if is_lock_node then
  local heads = try('MGET', keys[1], keys[2], 'redlockd:evictions:statistics')
  -- Some servers let a script read only its declared keys.
  if heads.err then heads = try('MGET', keys[1], keys[2]) end
  if heads.err then return heads end
  record, block, can_evict = heads[1] or '', heads[2], heads[3]
end
reply[3], reply[4] = record, block or ''

local at = 3
while key < #keys do
  local name, count = args[at], tonumber(args[at + 1])
  at = at + 2

  -- The fast paths avoid `lazy_init`. They leave errors and rare cases to the operations.
  if name == 'T' and count == 1 then
    local ok, entry = pcall(take_tokens, keys[key + 1], args[at])
    if ok and entry then
      reply[key + 3] = entry
      at, key, count = at + 1, key + 1, 0
    end
  elseif name == 'N' and not dispatch then
    pcall(renew_matching, at, count)
    local renewed = #reply - 2 - key
    at, key, count = at + 2 * renewed, key + renewed, count - renewed
  end

  if count > 0 then
    local run = lazy_init()
    at = run(name, at, count)
  end
  key = key + count
end
return reply
