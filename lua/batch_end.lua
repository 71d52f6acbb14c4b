-- Closes shared_lock.lua and lazy_init.lua, and runs the main loop of batch.lua. Operations run in
-- order, each under pcall, so that one failure (out of memory, a forbidden command) does not affect
-- the others.

end

-- Runs `count` operations of one type. Returns the index in ARGV at which the next run starts.
function run_operations(letter, at, count)
  local operation = operation_for(letter)
  local width = arity[letter]
  -- These operations renew, adopt, downgrade or end a lease that is already held.
  if string.find('NPDZhqUreog', letter, 1, true) then
    local on_held_lease = operation
    operation = function(...) return even_if_full(on_held_lease, ...) end
  end

  for i = key + 1, key + count do
    local ok, entry = pcall(operation, keys[i], args[at], args[at + 1], args[at + 2], args[at + 3])
    reply[i + 2] = ok and entry or error_text(entry)
    at = at + width
  end
  return at
end

helpers = {read = read, run_operations = run_operations}
return helpers

end

-- Every vote carries the record, so that a node that has just been flushed cannot vote. A key of
-- another type reads as missing.
local block
if is_lock_node then
  local heads = try('MGET', keys[1], keys[2])
  if heads.err then return heads end
  record, block = heads[1] or '', heads[2]
end
reply[3], reply[4] = record, block or ''

local at = 3
while key < #keys do
  local letter, count = args[at], tonumber(args[at + 1])
  at = at + 2

  -- The fast paths avoid `lazy_init`. They leave errors and rare cases to the operations.
  if letter == 'T' and count == 1 then
    local ok, entry = pcall(take_tokens, keys[key + 1], args[at])
    if ok and entry then
      reply[key + 3] = entry
      at, key, count = at + 1, key + 1, 0
    end
  elseif letter == 'N' and not helpers then
    pcall(renew_matching, at, count)
    local renewed = #reply - 2 - key
    at, key, count = at + 2 * renewed, key + renewed, count - renewed
  end

  if count > 0 then at = lazy_init().run_operations(letter, at, count) end
  key = key + count
end
return reply
