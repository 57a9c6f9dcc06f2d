-- Extends a mutex for another TTL, if the token still holds it.
-- KEYS: 1 mutex
-- ARGV: 1 token, 2 TTL in ms
local holder, wrong_type = mutex_holder(KEYS[1])
if wrong_type then
  return { 'mutex_type', wrong_type }
end
if holder ~= ARGV[1] then
  return { 'lost' }
end
allow_oom(KEYS[1])
set_mutex(redis.call, KEYS[1], ARGV[1], ARGV[2])
return { 'held' }
