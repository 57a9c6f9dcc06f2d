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

-- Returns the token that holds the mutex, or false. Also returns the key's type if it is not a
-- string.
local function mutex_holder(mutex)
  local kind = redis.call('TYPE', mutex).ok
  if kind == 'none' then
    return false
  end
  if kind ~= 'string' then
    return false, kind
  end
  return redis.call('GET', mutex)
end

-- Builds the reply for a held mutex and caps its TTL at `ttl`. A longer or missing TTL, caused by a
-- clock jump or a manual SET, would block the group. A running holder renews its TTL anyway.
local function busy(mutex, holder, ttl)
  local remaining = redis.call('PTTL', mutex)
  if remaining < 0 or remaining > tonumber(ttl) then
    redis.pcall('PEXPIRE', mutex, ttl)
  end
  return { 'busy', holder }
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
