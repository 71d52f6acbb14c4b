-- Tests the commands that `redlockd check` cannot reach through lock operations (p). The proxy runs
-- them only on the real token counters or during a recovery.
--
-- KEYS   a scratch key that no other client uses
-- ARGV   1 to include the commands of the quorum counter, otherwise 0
-- Reply  1, or the error of the first command that the server refuses
--
-- This is a script so that no scratch key is left if the connection fails. Safe to repeat.

arity.p = 1
operations.p = function(key, has_quorum_counter)
  local writes = {{'ZINCRBY', key, 1, 'test'}}
  if has_quorum_counter == '1' then
    writes[2], writes[3] = {'HSET', key, 'test', 1}, {'HINCRBY', key, 'test', 1}
  end
  -- A user who may not delete the key fails here, before the first write.
  call('DEL', key)
  for _, write in ipairs(writes) do
    call(unpack(write))
    call('DEL', key)
  end
  return 1
end

