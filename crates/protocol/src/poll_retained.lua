-- Removes the records that have expired, and returns the JSON of the others.
--
-- KEYS: the shard and its fence.
-- ARGV: the consumer group, then the ID and the last seen stamp of each expired record.

return poll_records(KEYS[1], KEYS[2], ARGV[1], 2)
