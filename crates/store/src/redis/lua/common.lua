-- Helpers prepended to the other scripts.
--
-- An error reply must always mean that nothing was written, so write scripts follow two rules:
-- 1. Anything that can fail (preconditions, OOM, ACL, READONLY) fails by the first write.
-- 2. Later commands use pcall and cannot fail the script.

-- Maximum arguments per command. The Lua stack holds about 8,000.
local CHUNK_SIZE = 1000

-- Whether pcall returned an error.
local function is_error(reply)
  return type(reply) == 'table' and reply.err ~= nil
end

-- Lets the rest of the script write while Redis is at maxmemory, so that consumers can drain the
-- backlog. Redis skips its memory check once a script has run a write command, and this one changes
-- nothing, whatever the key's type. The `allow-oom` flag would not work on Redis 6.2.
local function allow_oom(key)
  redis.pcall('HDEL', key, '')
end

local function redis_time_ms()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

-- Sets a mutex for `ttl` ms. The deadline is part of the value, because a full Redis evicts keys
-- that have a TTL under the volatile-* policies.
local function set_mutex(call, mutex, token, ttl)
  call('SET', mutex, string.format('%s until %.0f', token, redis_time_ms() + ttl))
end

-- Returns the token that holds the mutex, or false. Also returns the key's type if it is not a
-- string, and the remaining ms if the value has a deadline.
local function mutex_holder(mutex)
  local kind = redis.call('TYPE', mutex).ok
  if kind == 'none' then
    return false
  end
  if kind ~= 'string' then
    return false, kind
  end
  local value = redis.call('GET', mutex)
  local token, deadline = string.match(value, '^(.*) until (%d+)$')
  if not token then
    return value
  end
  local remaining = deadline - redis_time_ms()
  if remaining < 0 then
    return false, nil, remaining
  end
  return token, nil, remaining
end

-- Builds the reply for a held mutex and limits it to `ttl` ms. A later or missing deadline, caused
-- by a clock jump or a manual SET, would block the group. A running holder renews it anyway.
local function busy(mutex, holder, remaining, ttl)
  if not remaining then
    -- Another program has set the value, and may compare it when it unlocks.
    remaining = redis.call('PTTL', mutex)
    if remaining < 0 or remaining > tonumber(ttl) then
      redis.pcall('PEXPIRE', mutex, ttl)
    end
  elseif remaining > tonumber(ttl) then
    allow_oom(mutex)
    set_mutex(redis.pcall, mutex, holder, ttl)
  end
  return { 'busy', holder }
end

-- Returns the fields of a metadata hash. If it exceeds `max_bytes`, returns only its version and
-- `oversizedBytes`, because loading it would stall Redis and exhaust the coordinator's memory.
local function read_metadata(metadata, max_bytes)
  local names = { 'revision', 'liveRevision', 'writeId', 'aggregateBytes' }
  local stored = redis.call('HMGET', metadata, unpack(names))
  local bytes = redis.pcall('MEMORY', 'USAGE', metadata, 'SAMPLES', '0')
  if type(bytes) ~= 'number' then
    -- The command is optional. The lease fields are usually smaller than the snapshot.
    bytes = 2 * (tonumber(stored[4]) or 0)
  end
  if bytes <= tonumber(max_bytes) then
    return redis.call('HGETALL', metadata)
  end
  local fields = { 'oversizedBytes', string.format('%.0f', bytes) }
  for i, name in ipairs(names) do
    if stored[i] then
      fields[#fields + 1] = name
      fields[#fields + 1] = stored[i]
    end
  end
  return fields
end

-- Compares as strings, because Lua numbers lose precision above 2^53.
local function has_version(metadata, revision, live_revision, write_id)
  local stored = redis.call('HMGET', metadata, 'revision', 'liveRevision', 'writeId')
  return (stored[1] or '') == revision
    and (stored[2] or '0') == live_revision
    and (stored[3] or '') == write_id
end

-- Returns the conflict that prevents writing the metadata, or nil.
local function find_conflict(metadata, revision, live_revision, write_id)
  local kind = redis.call('TYPE', metadata).ok
  if kind == 'none' then
    return 'missing'
  end
  if kind ~= 'hash' then
    return 'wrong_type'
  end
  if not has_version(metadata, revision, live_revision, write_id) then
    return 'version_mismatch'
  end
  return nil
end

-- Returns the tombstone's fields, or an empty table if the key is not a hash.
local function read_tombstone(tombstone)
  if redis.call('TYPE', tombstone).ok ~= 'hash' then
    return {}
  end
  return redis.call('HGETALL', tombstone)
end

-- Keeps a key of another type, which may belong to another application.
local function remove_tombstone(tombstone)
  if redis.call('TYPE', tombstone).ok == 'hash' then
    redis.pcall('DEL', tombstone)
  end
end

-- Runs a command with ARGV[first..last], split into chunks.
local function call_in_chunks(call, command, key, first, last)
  for from = first, last, CHUNK_SIZE do
    call(command, key, unpack(ARGV, from, math.min(from + CHUNK_SIZE - 1, last)))
  end
end

-- Returns the error text or ''. The history is informational, so this never fails the script.
local function append_history(history, entry)
  if entry == '' then
    return ''
  end
  local reply = redis.pcall('XADD', history, 'MAXLEN', '~', '1000', '*', 'entry', entry)
  if is_error(reply) then
    return reply.err
  end
  return ''
end
