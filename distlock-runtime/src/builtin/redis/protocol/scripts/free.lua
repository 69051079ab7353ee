-- Releases a lock or share that we still hold, without checking the queue. Redlock has no queue,
-- and in a cluster the queue may briefly be on another node.
--
-- KEYS[1]  the lock
-- ARGV[1]  our value: token and owner
-- ARGV[2]  the kind of share. Omitted for an exclusive lock
--
-- Returns 1 if the lock was released, or 0 if we didn't hold it.

-- include value

if ARGV[2] then
  -- include shares
  -- include removal
  -- include stored
  return release_share(KEYS[1], ARGV[2], stored(KEYS[1], ARGV[2], ARGV[1]), milliseconds())
end
if state_of(redis.call('GET', KEYS[1]), ARGV[1]) then
  return redis.call('DEL', KEYS[1])
end
return 0
