-- Deletes a stream with its unread messages. Keeps a key of another type, which may belong to
-- another application. The deadline prevents a delayed call from deleting a recreated stream.
-- KEYS: 1 stream, then its fence and mailboxes if it is a shard
-- ARGV: 1 deadline in ms of server time
-- Returns 0 if the deadline has passed, otherwise 1.
if redis_time_ms() > tonumber(ARGV[1]) then
  return 0
end
local function delete(key, kind)
  if redis.call('TYPE', key).ok == kind then
    redis.call('UNLINK', key)
  end
end
delete(KEYS[1], 'stream')
for i = 2, #KEYS do
  delete(KEYS[i], 'hash')
end
return 1
