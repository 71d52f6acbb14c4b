-- The designated counter of fencing tokens: take tokens (T), and install a token block (assign_block).
--
-- KEYS   the counter key
-- ARGV   T: the number of tokens
--        assign_block: the number of tokens, the end of the block, the server's replication ID
-- Reply  {last token, block end, run_id}, or {run_id} if the counter has no block or too few tokens
--        left in it
--
-- The counter issues tokens from a block of one million, and stores the run_id of the process that
-- received the block. A process that finds another run_id or no key has no block, because it may
-- have lost the latest count. A restart from a one-second-old snapshot is enough for that.
-- assign_block keeps a valid block that is later than the given one.
--
-- This is a script because reading and incrementing must be atomic. Repeating T only wastes tokens.
-- Never repeat assign_block: a block that is installed twice could issue its tokens twice.

arity.T = 1
operations.T = function(key, count)
  return take_tokens(key, count) or {run_id}
end

arity.assign_block = 3
operations.assign_block = function(key, count, block_end, probed_replid)
  local owner, _, own_end = string.match(read(key) or '', '^run (%S+) (%d+) (%d+)$')
  local is_stale = owner ~= run_id or (replid and read(replid_key) ~= replid)
  if is_stale or tonumber(own_end) < tonumber(block_end) then
    call('SET', key, string.format(counter_format, run_id, block_end - 1000000, block_end))
  end
  call('SET', replid_key, replid or probed_replid)
  return take_tokens(key, count) or {run_id}
end
