-- Renews leases without a critical section of its own, if nobody is in one, the stored stamp is the expected one, and it is as late
-- as the caller thinks.
-- KEYS: 1 metadata, 2 mutex, 3 tombstone
-- ARGV: 1 to 3 expected stamp, 4 and 5 the earliest and the latest Redis time in ms; the rest, if any, are fields and values to set
-- Returns Redis time in ms, or nil if it declines.
-- Runs for nearly every turn, and so without common.lua, whose functions would be made anew each time; its two rules hold.
local call, FIRST, CHUNK = redis.call, 6, 1000
-- -2: there is no such key; -1: there is one, without a TTL.
if call('PTTL', KEYS[1]) ~= -1 or call('PTTL', KEYS[2]) ~= -2 or call('PTTL', KEYS[3]) ~= -2 then
  return false
end
-- The error for a key of another type has no revision either; enter says what is the matter.
local stored = redis.pcall('HMGET', KEYS[1], 'revision', 'liveRevision', 'writeId')
if stored[1] ~= ARGV[1] or (stored[2] or '0') ~= ARGV[2] or (stored[3] or '') ~= ARGV[3] then
  return false
end
local time = call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
if now < tonumber(ARGV[4]) or now > tonumber(ARGV[5]) then
  return false
end
for from = FIRST, #ARGV, CHUNK do
  call('HSET', KEYS[1], unpack(ARGV, from, math.min(from + CHUNK - 1, #ARGV)))
end
return now
