-- `free_unwaited.lua` for several locks.
--
-- KEYS     for each member its lock
-- ARGV[2]  the first member's value, and so on
--
-- Returns  for each member its answer, or nothing if it has to be sent by itself

local call, keys, arguments, freed, answers = redis.pcall, KEYS, ARGV, {}, {}
for i = 1, #keys do
  local value = call('GET', keys[i])
  if value == arguments[i + 1] then
    freed[#freed + 1], answers[i] = keys[i], 1
  elseif value == arguments[i + 1] .. '+' then
    answers[i] = 2
  else
    -- A table is an error, which the member gets when it is sent by itself.
    answers[i] = type(value) ~= 'table' and 0
  end
end
if freed[1] then
  redis.call('DEL', unpack(freed))
end
return answers
