-- Returns the time of the server that owns a shard.
-- KEYS: 1 shard stream (only used for cluster routing)
return redis.call('TIME')
