-- `acquire_all.lua` for exclusive locks that are free. After an error, that recognises the locks that were set.
--
-- KEYS     the locks of all members
-- ARGV[1]  how many locks a member has
-- ARGV[2]  the ttl in milliseconds
-- ARGV[3]  the value of the first lock, and so on
--
-- Returns one reply for each member. Nil means that the member must be resent on its own.

local call, keys, arguments, count, answers = redis.call, KEYS, ARGV, tonumber(ARGV[1]), {}
for first = 1, #keys, count do
  local is_free = call('EXISTS', unpack(keys, first, first + count - 1)) == 0
  for i = first, is_free and first + count - 1 or 0 do
    call('SET', keys[i], arguments[2 + i], 'PX', arguments[2])
  end
  answers[#answers + 1] = is_free and 1
end
return answers
