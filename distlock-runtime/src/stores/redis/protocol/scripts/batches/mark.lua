-- `renew.lua` for the first write of a mark: its key has neither a holder nor a result.
--
-- KEYS     for each member its lock and its saved result
-- ARGV[3]  for how many milliseconds to keep the marks
-- ARGV[5]  the first member's value and mark, and so on
--
-- Returns  for each member its answer, or nothing if it has to be sent by itself

local call, keys, arguments, answers = redis.pcall, KEYS, ARGV, {}
for i = 2, #keys, 2 do
  local set = not call('GET', keys[i - 1]) and call('SET', keys[i], arguments[4 + i], 'NX', 'PX', arguments[3])
  answers[i / 2] = set and set.ok and 2 or false
end
return answers
