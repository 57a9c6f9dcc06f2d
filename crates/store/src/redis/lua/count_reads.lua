-- Starts the `entries-read` counter of a new consumer group on an empty shard. Otherwise Redis 7.0
-- derives it at the first read, which hides the messages that were trimmed before then.
-- KEYS: 1 shard stream
-- ARGV: 1 group
if redis.call('XLEN', KEYS[1]) > 0 then
  return
end
local stream = redis.call('XINFO', 'STREAM', KEYS[1])
for i = 1, #stream, 2 do
  if stream[i] == 'entries-added' and stream[i + 1] == 0 then
    redis.call('XGROUP', 'SETID', KEYS[1], ARGV[1], '0', 'ENTRIESREAD', '0')
  end
end
