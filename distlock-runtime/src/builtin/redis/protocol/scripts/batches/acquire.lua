-- `acquire.lua` for idempotent calls that find a result or a free lock.
--
-- KEYS     for each member: its lock and its saved result
-- ARGV[2]  the ttl in milliseconds
-- ARGV[6]  the first member's value, and so on
--
-- Returns one reply for each member. Nil means that the member must be resent on its own.

local call, keys, arguments, answers, results = redis.pcall, KEYS, ARGV, {}, {}
-- Usually no member has a result, which a single `EXISTS` can confirm.
for i = 1, #keys / 2 do
  results[i] = keys[2 * i]
end
local are_new = call('EXISTS', unpack(results)) == 0
for i = 1, #results do
  local result = not are_new and call('GET', results[i])
  if result then
    answers[i] = type(result) == 'string' and {2, #result > 8192 and #result or result, 0}
  else
    local set = call('SET', keys[2 * i - 1], arguments[5 + i], 'NX', 'PX', arguments[2])
    answers[i] = set and set.ok and 1 or false
  end
end
return answers
