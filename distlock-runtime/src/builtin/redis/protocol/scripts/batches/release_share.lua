-- `release.lua` for shares. A release can't be repeated, so no error may end the batch.
--
-- KEYS        for each member: its lock, queue and reservation
-- ARGV[1..2]  the name of our store or '', and the kind of share
-- ARGV[3]     the first member's value, and so on
--
-- Returns one reply for each member. Nil means that the member must be resent on its own.

local function whole(KEYS, ARGV)
-- include script
end

local all, keys, arguments, answers = KEYS, {}, {'', ARGV[1], ARGV[2]}, {}
for i = 1, #all / 3 do
  keys[1], keys[2], keys[3], arguments[1] = all[3 * i - 2], all[3 * i - 1], all[3 * i], ARGV[2 + i]
  local ok, answer = pcall(whole, keys, arguments)
  answers[i] = ok and answer
end
return answers
