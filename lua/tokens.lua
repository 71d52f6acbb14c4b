-- Takes the next fencing tokens from the designated counter. This is the fast path of operation T.
--
-- KEYS   the counter key
-- ARGV   the number of tokens
-- Reply  {last token, block end, run_id}, or nil if this process has no block or too few tokens
--        left in it
--
-- Nearly every call to the counter's server is a single T, so this function is defined outside
-- `lazy_init`. designated_counter.lua explains the stored format and why this is a script.
-- Repeating it only wastes tokens.

-- The block end stays a string, because formatting numbers is slow.
local counter_format = 'run %s %.0f %s'

-- The replication ID under which the block was stored, and that of this connection. They differ
-- after a failback, which keeps the run_id but can restore an older count.
local replid_key = 'redlockd:fence:replid'
local replid = not is_lock_node and args[2] ~= '0' and args[2]

local function take_tokens(name, count)
  if replid and try('GET', replid_key) ~= replid then return nil end
  local stored = try('GET', name)
  if type(stored) ~= 'string' then return nil end
  local owner, last, block_end = string.match(stored, '^run (%S+) (%d+) (%d+)$')
  if owner == run_id and last + count <= tonumber(block_end) then
    if count ~= '0' then call('SET', name, string.format(counter_format, run_id, last + count, block_end)) end
    return {last + count, tonumber(block_end), run_id}
  end
end
