-- Groups the members of a batch by their lock. Each member has three keys, and the first is its
-- lock. Locks don't affect each other, so only the order within a group matters.
--
-- `leaders` lists the first member of each group, and `following` maps a member to the next one in
-- its group. A table for each group would slow down batches in which all the locks are different.
local leaders, following = {}, {}
do
  local keys, previous = KEYS, {}
  for member = 1, #keys / 3 do
    local lock = keys[3 * member - 2]
    if previous[lock] then
      following[previous[lock]] = member
    else
      leaders[#leaders + 1] = member
    end
    previous[lock] = member
  end
end
