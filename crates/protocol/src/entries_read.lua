-- Whether the server writes a consumer group's `entries-read` to its append-only file and replicas.
-- Older servers do not, so after a restart or failover that counter is too low, and `lag` too high.
-- Valkey gives its Redis version as 7.2.
local keeps_entries_read = (rawget(redis, 'REDIS_VERSION_NUM') or 0) >= 0x070400
  or (rawget(redis, 'VALKEY_VERSION_NUM') or 0) >= 0x080000
