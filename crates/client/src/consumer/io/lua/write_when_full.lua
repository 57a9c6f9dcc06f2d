-- Runs the command in ARGV on the stream KEYS[1], although Redis is at `maxmemory`.

-- The empty XACK counts as a write, after which Redis lets a script write.
redis.pcall('XACK', KEYS[1], '', '0-0')
return redis.pcall(unpack(ARGV))
