-- Atomically restores a group's metadata and unlocks it.
-- KEYS: 1 metadata, 2 mutex, 3 tombstone, 4 history
-- ARGV: 1 token, 2 expected key type, 3-5 expected version ('' for absent fields), 6 count N, 7
-- count M, 8 new history entry or '', then N items of field-value pairs, then M items of ID-entry
-- pairs (used only if there is no history), then fields to remove
--
-- Commands after the metadata write use pcall, so an error reply means that it was not restored.
local CHUNK_SIZE = 1000
local FIRST_FIELD = 9

-- The first error from writing the history.
local history_error = ''
local function record_error(reply)
  if type(reply) == 'table' and reply.err and history_error == '' then
    history_error = reply.err
  end
end

-- The version check below makes the write safe even if the mutex's deadline has passed.
local mutex = redis.call('TYPE', KEYS[2]).ok == 'string' and redis.call('GET', KEYS[2]) or ''
if string.match(mutex, '^(.*) until %d+$') ~= ARGV[1] then
  return { 'mutex_lost' }
end
local kind = redis.call('TYPE', KEYS[1]).ok
-- Must run before the first write, because it can fail.
local history = redis.call('TYPE', KEYS[4]).ok
if kind ~= ARGV[2] then
  redis.pcall('DEL', KEYS[2])
  return { 'version_mismatch', kind }
end
if kind == 'hash' then
  local stored = redis.call('HMGET', KEYS[1], 'revision', 'liveRevision', 'writeId')
  for i = 1, 3 do
    if (stored[i] or '') ~= ARGV[2 + i] then
      redis.pcall('DEL', KEYS[2])
      return { 'version_mismatch', kind }
    end
  end
elseif kind ~= 'none' then
  -- Starting with DEL exempts the script from OOM rejection.
  redis.call('DEL', KEYS[1])
end

local last_set = FIRST_FIELD + tonumber(ARGV[6]) - 1
for from = FIRST_FIELD, last_set, CHUNK_SIZE do
  redis.call('HSET', KEYS[1], unpack(ARGV, from, math.min(from + CHUNK_SIZE - 1, last_set)))
end
local last_entry = last_set + tonumber(ARGV[7])
for from = last_entry + 1, #ARGV, CHUNK_SIZE do
  redis.pcall('HDEL', KEYS[1], unpack(ARGV, from, math.min(from + CHUNK_SIZE - 1, #ARGV)))
end
redis.pcall('PERSIST', KEYS[1])
-- A stale tombstone would make a later metadata loss look like a deletion.
redis.pcall('DEL', KEYS[3])
if last_entry > last_set and history == 'none' then
  for i = last_set + 1, last_entry, 2 do
    record_error(redis.pcall('XADD', KEYS[4], ARGV[i], 'entry', ARGV[i + 1]))
  end
end
if ARGV[8] ~= '' then
  record_error(redis.pcall('XADD', KEYS[4], 'MAXLEN', '~', '1000', '*', 'entry', ARGV[8]))
end
redis.pcall('DEL', KEYS[2])
return { 'restored', history_error }
