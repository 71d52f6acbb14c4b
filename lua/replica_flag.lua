-- Updates and reads the flag that a replica has followed this server. See `old_primary.rs`.
--
-- KEYS   the key of the flag, which holds the run_id of the followed process
-- ARGV   the action:
--          read      change nothing
--          set       store the flag
--          refresh   write an existing flag again, which raises the replication offset
--          disown    delete the flag of another process
--          clear     delete the flag
-- Reply  {flag}, which is empty if there is none
--
-- This is a script because another proxy can store the flag between the test and the deletion of
-- `disown`. Safe to repeat.

-- luacheck: globals arity operations, read globals call even_if_full read run_id

local function update_replica_flag(key, action)
  if action == 'set' then
    call('SET', key, run_id)
  elseif action == 'refresh' then
    call('SET', key, run_id, 'XX')
  elseif action == 'clear' or (action == 'disown' and read(key) ~= run_id) then
    call('DEL', key)
  end
end

arity.replica_flag = 1
operations.replica_flag = function(key, action)
  -- A server that refuses writes must still return its flag.
  pcall(even_if_full, update_replica_flag, key, action)
  return {read(key) or ''}
end
