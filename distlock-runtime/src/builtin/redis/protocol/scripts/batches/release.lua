-- `release.lua` for exclusive locks that nobody waits for.
--
-- KEYS     for each member: its lock, then the keys of its result and its mark, if it has them
-- ARGV[1]  how many keys a member has
-- ARGV[2]  in a batch without results: the first member's value, and so on
-- ARGV[2]  in a batch with results: their ttl in milliseconds, followed by each member's value and
--          result
--
-- Returns one reply for each member. Nil means that the member must be resent on its own.

local call, keys, arguments, step, freed, answers = redis.pcall, KEYS, ARGV, tonumber(ARGV[1]), {}, {}
local own = step == 1 and 2 or 3
for i = 1, #keys, step do
  local is_done = call('GET', keys[i]) == arguments[own]
    and (step == 1 or call('SET', keys[i + 1], arguments[own + 1], 'PX', arguments[2]).ok ~= nil)
  answers[#answers + 1] = is_done and 1
  freed[#freed + 1] = is_done and keys[i] or nil
  if is_done and step == 3 then
    freed[#freed + 1] = keys[i + 2]
  end
  own = own + (step == 1 and 1 or 2)
end
if freed[1] then
  redis.call('DEL', unpack(freed))
end
return answers
