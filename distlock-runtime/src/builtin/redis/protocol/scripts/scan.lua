-- Runs one `SCAN` and filters out the saved results, of which there may be millions. A glob alone
-- can't exclude them.
--
-- ARGV[1]  the cursor
-- ARGV[2]  the glob
-- ARGV[3]  the count
--
-- Returns the next cursor, and the names of locks and of distlock's own records.
local page = redis.call('SCAN', ARGV[1], 'MATCH', ARGV[2], 'COUNT', ARGV[3])

local byte, find, brace = string.byte, string.find, string.byte('}')
local names = {}
for _, name in ipairs(page[2]) do
  if byte(name, -1) == brace or find(name, 'distlock.', 1, true) then
    names[#names + 1] = name
  end
end
return {page[1], names}
