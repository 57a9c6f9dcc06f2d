-- Tries each command that the coordinator runs on its own keys.
-- KEYS: 1 a scratch key, which is deleted, or expires after a second if DEL is denied
-- Returns { command, error, command, error, ... } for the commands that failed.
local failures = {}

local function try(name, ...)
  local reply = redis.pcall(name, ...)
  if is_error(reply) and not string.find(reply.err, 'WRONGTYPE', 1, true) then
    failures[#failures + 1] = name
    failures[#failures + 1] = reply.err
    return false
  end
  return true
end

local key = KEYS[1]
-- Redis only checks for conditions such as OOM on a script's first write.
local created = try('SET', key, '', 'PX', '1000')
if not created and string.find(failures[2] or '', 'OOM ', 1, true) then
  allow_oom(key)
  created = try('SET', key, '', 'PX', '1000')
end
if created then
  -- On a string these pass the ACL check and then fail with WRONGTYPE, so they write nothing.
  try('HSET', key, 'field', 'value')
  try('SADD', key, 'member')
end
try('PEXPIRE', key, '1000')
try('DEL', key)
try('TIME')
try('TYPE', key)
try('GET', key)
try('PTTL', key)
try('PERSIST', key)
if created then
  -- If DEL was denied, the key still exists and has just lost its TTL.
  redis.pcall('SET', key, '', 'PX', '1000', 'XX')
end
try('HGETALL', key)
try('HMGET', key, 'field')
try('HSTRLEN', key, 'field')
try('HDEL', key, 'field')
try('SMEMBERS', key)
try('SISMEMBER', key, 'member')
try('SREM', key, 'member')
try('XRANGE', key, '-', '+', 'COUNT', '1')
try('XREVRANGE', key, '+', '-', 'COUNT', '1')
try('XADD', key, 'NOMKSTREAM', '*', 'field', 'value')
return failures
