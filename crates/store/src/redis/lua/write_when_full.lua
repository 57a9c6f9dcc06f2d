-- Runs one write command while Redis is at maxmemory.
-- KEYS: 1 the command's key
-- ARGV: 1 command, then its arguments after the key
allow_oom(KEYS[1])
return redis.pcall(ARGV[1], KEYS[1], unpack(ARGV, 2))
