-- Marks a shard as full, or renews its mark (protocol: "Full shards").
-- KEYS: 1 shard stream, 2 its fence
-- Returns 1, or 0 if the shard does not exist.
if redis.call('TYPE', KEYS[1]).ok ~= 'stream' then
  return 0
end
allow_oom(KEYS[2])
redis.call('HSET', KEYS[2], 'fullAt', string.format('%.0f', redis_time_ms()))
return 1
