-- Adds a write to the replication stream and leaves nothing behind, so that WAIT covers everything
-- before it.
-- KEYS: 1 a scratch key
-- Lets the script write at maxmemory. See allow_oom in common.lua.
redis.pcall('HDEL', KEYS[1], '')
redis.call('SET', KEYS[1], '', 'PX', '1000')
return redis.call('DEL', KEYS[1])
