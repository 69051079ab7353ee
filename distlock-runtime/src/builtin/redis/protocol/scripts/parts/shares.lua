-- A *share* is a read lock or a permit. A lock's shares are stored in a sorted set, under the same
-- key that contains a string when the lock is exclusive. A lock therefore can't be both shared and
-- exclusive. The set has two types of member:
--
-- - `<kind>:<value>` is a share. The kind is `r` for a reader, or `p<permits>` for a permit. The
--   score is the share's expiry time in milliseconds.
-- - `#<permits>` is a counter. Its score is `COUNTS` plus the number of holders that specified this
--   number of permits.
--
-- The kind of an exclusive lock is ''. This file requires `value.lua`.
--
-- Redis recreates a script's functions on every run, so the rules are divided into parts that a
-- script includes only if it needs them: `admission.lua`, `obstacles.lua` and `removal.lua`.

local COUNTS = 1e15

local function milliseconds()
  local time = redis.call('TIME')
  return tonumber(time[1]) * 1000 + math.floor(tonumber(time[2]) / 1000)
end

-- Runs a read command and returns its reply, or nil if the key has the wrong type.
local function ask(command, name, ...)
  local answer = redis.pcall(command, name, ...)
  if type(answer) ~= 'table' or not answer.err then
    return answer
  end
  if not string.find(answer.err, 'WRONGTYPE') then
    -- Repeat the command without `pcall`, so that the script fails with an error that includes the
    -- line number.
    if command == 'GET' then
      redis.call('GET', name)
    elseif command == 'GETRANGE' then
      redis.call('GETRANGE', name, ...)
    elseif command == 'ZRANGE' then
      redis.call('ZRANGE', name, ...)
    end
    redis.call('ZSCORE', name, ...)
  end
  return nil
end

-- Returns the name and the score of this kind's counter. Returns nil for readers, which have no
-- counter.
local function counter(lock, kind)
  local permits = kind ~= 'r' and string.match(kind, '^p(%d+)$')
  if not permits then
    return nil
  end
  local name = '#' .. permits
  return name, tonumber(redis.call('ZSCORE', lock, name)) or COUNTS
end

-- Sets a counter's score, or removes the counter if it has no holders left. When the server is out
-- of memory, a script may add data only if it has already made another write, so this must come
-- after the change to the shares.
local function set_counter(lock, name, score)
  if score > COUNTS then
    redis.call('ZADD', lock, score, name)
  else
    redis.call('ZREM', lock, name)
  end
end

-- Truncates a value for display. Values written by other programs may be megabytes long.
local function brief(value)
  return string.sub(value, 1, 400)
end

-- Returns whether `value` holds the lock or a share of it, and hasn't been revoked.
local function is_held_by(lock, kind, value, now)
  if kind == '' then
    return state_of(ask('GET', lock), value) == 'held'
  end
  local expires = ask('ZSCORE', lock, kind .. ':' .. value)
  return expires and tonumber(expires) > now or false
end
