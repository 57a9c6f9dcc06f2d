-- Removes a consumer group from a shard. The deadline prevents a delayed call from removing a
-- recreated group.
-- KEYS: 1 shard stream, 2 its fence, 3 the group's mailbox
-- ARGV: 1 group, 2 deadline in ms of server time
-- Returns 0 if the deadline has passed, otherwise 1.
if redis_time_ms() > tonumber(ARGV[2]) then
  return 0
end
if redis.call('TYPE', KEYS[1]).ok == 'stream' then
  -- Redis 6.2 rejects every XGROUP command while it is full.
  allow_oom(KEYS[1])
  redis.call('XGROUP', 'DESTROY', KEYS[1], ARGV[1])
end
-- A group of the same name must not inherit requests, and a report and a key list have message data.
redis.call('UNLINK', KEYS[3])
-- A former owner stays fenced, because an empty field does not name it. A damaged fence has no fields.
if redis.call('TYPE', KEYS[2]).ok == 'hash' then
  local group = ARGV[1]
  redis.call('HDEL', KEYS[2], 'owner:' .. group,
    'retained:' .. group, 'retained-ended:' .. group, 'retained-keys:' .. group)
end
return 1
