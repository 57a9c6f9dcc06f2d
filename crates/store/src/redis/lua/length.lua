-- Returns the server's time and the length of a stream, which is 0 for any other key.
-- KEYS: 1 stream
local time = redis.call('TIME')
local is_stream = redis.call('TYPE', KEYS[1]).ok == 'stream'
return { time[1], time[2], is_stream and to_table(redis.call('XINFO', 'STREAM', KEYS[1])).length or 0 }
