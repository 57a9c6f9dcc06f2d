-- Returns the length and the consumer groups of the shard KEYS[1]. Follows groups.lua.
return { redis.call('XLEN', KEYS[1]), consumer_groups(KEYS[1]) }
