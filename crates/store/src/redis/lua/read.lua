-- Reads a group without taking its mutex.
-- KEYS: 1 metadata, 2 tombstone, 3 mutex (only its type is checked)
-- ARGV: 1 maximum size in bytes
local time = redis.call('TIME')
local kind = redis.call('TYPE', KEYS[1]).ok
if kind == 'none' then
  return { 'missing', time[1], time[2], read_tombstone(KEYS[2]) }
end
if kind ~= 'hash' then
  return { 'wrong_type', time[1], time[2], kind }
end
local has_ttl = redis.call('PTTL', KEYS[1]) >= 0 and 1 or 0
local _, wrong_type = mutex_holder(KEYS[3])
return { 'loaded', time[1], time[2], has_ttl, read_metadata(KEYS[1], ARGV[1]), wrong_type or '' }
