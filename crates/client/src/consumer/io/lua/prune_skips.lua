-- Drops the skips whose message is no longer pending, and returns the others. Follows skips.lua.
--
-- KEYS: the shard and its fence.
-- ARGV: the consumer group and the field of the skips.

-- This fails if the command is denied, which would make every skip look finished.
redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', 1)
local stored = redis.call('HGET', KEYS[2], ARGV[2])
local skips = table.concat(pending_skips(KEYS[1], ARGV[1], stored), ' ')
if stored and skips ~= stored then
  -- The empty XACK lets the script write at `maxmemory`.
  redis.pcall('XACK', KEYS[1], ARGV[1], '0-0')
  redis.call('HSET', KEYS[2], ARGV[2], skips)
end
return skips
