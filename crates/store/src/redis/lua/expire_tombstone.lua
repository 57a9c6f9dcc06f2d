-- Deletes a tombstone that is old enough. Keeps a key of another type.
-- KEYS: 1 tombstone
-- ARGV: 1 the deletion time up to which tombstones have expired, in the format of `deletedAt`
-- Returns 1 if the tombstone remains, otherwise 0.
if redis.call('TYPE', KEYS[1]).ok ~= 'hash' then
  return 0
end
-- ISO 8601 times in UTC sort as text.
if (redis.call('HMGET', KEYS[1], 'deletedAt')[1] or '') > ARGV[1] then
  return 1
end
redis.call('DEL', KEYS[1])
return 0
