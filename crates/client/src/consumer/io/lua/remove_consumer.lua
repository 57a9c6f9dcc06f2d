-- Deletes a consumer name if it has no pending messages, and returns whether it did.
--
-- KEYS: the shard.
-- ARGV: the consumer group and the name.

-- The check must be atomic, because DELCONSUMER discards the consumer's pending entries.
if #redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', 1, ARGV[2]) > 0 then
  return 0
end
redis.call('XGROUP', 'DELCONSUMER', KEYS[1], ARGV[1], ARGV[2])
return 1
