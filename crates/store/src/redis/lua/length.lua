-- Returns the server's time and the length of a stream, which is 0 for any other key.
-- KEYS: 1 stream
local time = redis.call('TIME')
local length = 0
if redis.call('TYPE', KEYS[1]).ok == 'stream' then
  length = redis.call('XLEN', KEYS[1])
end
return { time[1], time[2], length }
