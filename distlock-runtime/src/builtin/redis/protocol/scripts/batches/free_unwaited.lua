-- `free_unwaited.lua` for several locks.
--
-- KEYS     for each member: its lock
-- ARGV[1]  the first member's value, and so on
--
-- Returns one reply for each member. Nil means that the member must be resent on its own.

local call, keys, arguments, freed, answers = redis.pcall, KEYS, ARGV, {}, {}
for i = 1, #keys do
  local value = call('GET', keys[i])
  if value == arguments[i] then
    freed[#freed + 1], answers[i] = keys[i], 1
  elseif value == arguments[i] .. '+' then
    answers[i] = 2
  else
    -- A table means that `GET` failed. The member will receive the error when it is resent on its
    -- own.
    answers[i] = type(value) ~= 'table' and 0
  end
end
if freed[1] then
  redis.call('DEL', unpack(freed))
end
return answers
