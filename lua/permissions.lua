-- Tests each command that the scripts run on a key, so that `redlockd check` can name the one that
-- is missing.
--
-- KEYS   a scratch key that no other client uses
-- ARGV   1 to include the commands of the quorum counter, otherwise 0
-- Reply  1, or the error and the name of the first command that the server refuses. 0 if it refuses
--        only PERSIST, which no lock needs.
--
-- This is a script so that no scratch key is left if the connection fails. Safe to repeat.

operations.test_permissions = function(key, has_quorum_counter)
  local function fail(name, problem)
    try('DEL', key)
    error(error_text(problem) .. ' (' .. name .. ' in a script)', 0)
  end

  local function test(name, ...)
    local result = try(string.match(name, '%u+'), ...)
    if type(result) == 'table' and result.err then fail(name, result) end
  end

  -- A user who may not delete the key fails here, before the first write.
  test('DEL', key)
  test('SET', key, 1, 'NX', 'PX', 1000)
  test('SET with KEEPTTL', key, 1, 'KEEPTTL')
  test('GET', key)
  test('GET of an undeclared key', key .. ':undeclared')
  test('PTTL', key)
  test('PEXPIRE', key, 1000)
  test('PEXPIREAT', key, now + 1000)
  test('SCAN', '0', 'MATCH', key .. '*', 'COUNT', 1)
  test('DEL', key)

  test('ZADD', key, 'NX', 1, 'test')
  test('ZINCRBY', key, 1, 'test')
  test('ZCARD', key)
  test('ZSCORE', key, 'test')
  test('ZRANGE', key, 0, 0)
  local ok, problem = pcall(range_by_score, key, '(0', '+inf', 'LIMIT', 0, 1)
  if not ok then fail('ZRANGEBYSCORE', problem) end
  test('ZREVRANGE', key, 0, 0, 'WITHSCORES')
  test('ZREMRANGEBYSCORE', key, '-inf', 0)
  test('ZREM', key, 'test')

  if has_quorum_counter == '1' then
    test('HSET', key, 'test', 1)
    test('HINCRBY', key, 'test', 1)
    test('HGET', key, 'test')
    test('HSCAN', key, '0', 'COUNT', 1)
    test('DEL', key)
  end
  return type(try('PERSIST', key)) == 'table' and 0 or 1
end

