-- The clock of the server that holds a shard: with the key, so that a cluster sends the question to who has it now.
-- KEYS: 1 the shard's stream
return redis.call('TIME')
