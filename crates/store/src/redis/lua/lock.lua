-- Acquires a stream mutex, or returns the current holder.
-- KEYS: 1 mutex
-- ARGV: 1 token, 2 TTL in ms
local holder, wrong_type, remaining = mutex_holder(KEYS[1])
if wrong_type then
  return { 'mutex_type', wrong_type }
end
if holder and holder ~= ARGV[1] then
  return busy(KEYS[1], holder, remaining, ARGV[2])
end
allow_oom(KEYS[1])
set_mutex(redis.call, KEYS[1], ARGV[1], ARGV[2])
return { 'locked' }
