-- Releases a mutex if the token holds it, or removes one whose deadline has passed.
-- KEYS: 1 mutex
-- ARGV: 1 token
local holder, wrong_type = mutex_holder(KEYS[1])
if wrong_type then
  return { 'mutex_type', wrong_type }
end
if holder and holder ~= ARGV[1] then
  return { 'lost' }
end
redis.call('DEL', KEYS[1])
return { 'held' }
