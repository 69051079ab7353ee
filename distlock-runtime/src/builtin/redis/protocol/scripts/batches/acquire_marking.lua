-- `acquire.lua` for calls with a mark that find a result or a free lock.
--
-- KEYS     for each member: its lock, its saved result, the lock of its mark's key, and its mark
-- ARGV[2]  the ttl in milliseconds
-- ARGV[6]  the marks' ttl in milliseconds
-- ARGV[7]  the first member's value and the text of its mark, and so on
--
-- Returns one reply for each member. Nil means that the member must be resent on its own.

local call, keys, arguments, answers, obstacles = redis.pcall, KEYS, ARGV, {}, {}
-- Usually no member has a result and no mark's key is locked, which a single `EXISTS` can confirm.
for i = 1, #keys / 4 do
  obstacles[2 * i - 1], obstacles[2 * i] = keys[4 * i - 2], keys[4 * i - 1]
end
local are_new = call('EXISTS', unpack(obstacles)) == 0
for i = 1, #keys / 4 do
  local result = not are_new and call('GET', keys[4 * i - 2])
  if result then
    answers[i] = type(result) == 'string' and {2, #result > 8192 and #result or result, 0}
  else
    local set = call('SET', keys[4 * i - 3], arguments[5 + 2 * i], 'NX', 'PX', arguments[2])
    if set and set.ok then
      local is_free = are_new or call('PTTL', keys[4 * i - 1]) == -2
      local marked = is_free and call('SET', keys[4 * i], arguments[6 + 2 * i], 'NX', 'PX', arguments[6])
      answers[i] = marked and marked.ok and 3 or 1
    else
      answers[i] = false
    end
  end
end
return answers
