-- Deletes a stream with its unread messages. Keeps a key of another type, which may belong to
-- another application. The deadline prevents a delayed call from deleting a recreated stream.
-- KEYS: 1 stream
-- ARGV: 1 deadline in ms of server time
-- Returns 0 if the deadline has passed, otherwise 1.
if time_ms() > tonumber(ARGV[1]) then
  return 0
end
return redis.call('TYPE', KEYS[1]).ok == 'stream' and unlink(KEYS[1]) or 1
