-- Restores a tombstone unless the group has metadata or a tombstone.
-- KEYS: 1 metadata, 2 tombstone
-- ARGV: field-value pairs
if redis.call('EXISTS', KEYS[1], KEYS[2]) > 0 then
  return 'exists'
end
redis.call('HSET', KEYS[2], unpack(ARGV))
return 'restored'
