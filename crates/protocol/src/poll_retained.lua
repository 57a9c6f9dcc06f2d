-- Removes the records that have expired, and returns the three fields of the others. Follows
-- retained.lua.
--
-- KEYS: the shard and its fence.
-- ARGV: the consumer group, then the ID and the last seen stamp of each expired record.

remove_expired(2)
return { read_json(RECORDS), read_json(ENDED_KEYS), read_json(ALL_KEYS) }
