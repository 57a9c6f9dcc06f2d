-- Renews leases if the group is unlocked, its version matches and Redis time is within a range.
-- KEYS: 1 metadata, 2 mutex, 3 tombstone
-- ARGV: 1-3 expected version, 4-5 earliest and latest Redis time in ms, then field-value pairs
-- Returns Redis time in ms, or nil if a condition fails.
--
-- This is the hot path, so it omits common.lua, whose functions would be rebuilt on every call. The
-- rules for write scripts stated there still apply.
local FIRST_FIELD = 6
local CHUNK_SIZE = 1000
local call = redis.call
-- PTTL is -2 for a missing key and -1 for a key without a TTL.
if call('PTTL', KEYS[1]) ~= -1 or call('PTTL', KEYS[2]) ~= -2 or call('PTTL', KEYS[3]) ~= -2 then
  return false
end
-- These fields form the store version. `revision` counts metadata changes, and `liveRevision`
-- counts all writes.
-- A WRONGTYPE error fails the comparison too. The locked path then reports it.
local stored = redis.pcall('HMGET', KEYS[1], 'revision', 'liveRevision', 'writeId')
if stored[1] ~= ARGV[1] or (stored[2] or '0') ~= ARGV[2] or (stored[3] or '') ~= ARGV[3] then
  return false
end
local time = call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
if now < tonumber(ARGV[4]) or now > tonumber(ARGV[5]) then
  return false
end
-- See allow_oom in common.lua.
if #ARGV >= FIRST_FIELD then
  redis.pcall('HDEL', KEYS[1], '')
end
for from = FIRST_FIELD, #ARGV, CHUNK_SIZE do
  call('HSET', KEYS[1], unpack(ARGV, from, math.min(from + CHUNK_SIZE - 1, #ARGV)))
end
return now
