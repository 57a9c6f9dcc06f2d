-- Reads the records of a group's retained keys (protocol: "Retained keys"). It writes nothing, and does
-- not need the consumer group.
-- KEYS: 1 a shard's fence
-- ARGV: 1 group
-- Returns their JSON, '' if there are none, or nil if the field is too large.
local MAX_BYTES = 8388608

-- A damaged fence has no records.
local json = redis.call('TYPE', KEYS[1]).ok == 'hash' and redis.call('HMGET', KEYS[1], 'retained:' .. ARGV[1])[1] or ''
return #json <= MAX_BYTES and json
