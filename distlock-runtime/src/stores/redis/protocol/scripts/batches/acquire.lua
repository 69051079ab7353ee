-- `acquire.lua` for idempotent calls that find a result or a free lock.
--
-- KEYS     for each member its lock and its saved result
-- ARGV[2]  the ttl in milliseconds
-- ARGV[6]  the first member's value, and so on
--
-- Returns  for each member its answer, or nothing if it has to be sent by itself

local call, keys, arguments, answers = redis.pcall, KEYS, ARGV, {}
for i = 1, #keys / 2 do
  local result = call('GET', keys[2 * i])
  if result then
    answers[i] = type(result) == 'string' and {2, #result > 8192 and #result or result, 0}
  else
    local set = call('SET', keys[2 * i - 1], arguments[5 + i], 'NX', 'PX', arguments[2])
    answers[i] = set and set.ok and 1 or false
  end
end
return answers
