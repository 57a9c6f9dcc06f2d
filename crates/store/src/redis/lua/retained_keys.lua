-- Reads the records of a group's retained keys (protocol: "Retained keys"). It writes nothing, and does
-- not need the consumer group.
-- KEYS: 1 a shard's fence
-- ARGV: 1 group
-- Returns the JSON of the records, of their ended keys and of all their keys, with '' for a missing field.
-- Returns nil if a field is too large.
local MAX_BYTES = 8388608

local names = { 'retained:' .. ARGV[1], 'retained-ended:' .. ARGV[1], 'retained-keys:' .. ARGV[1] }
-- A damaged fence has no records.
local fields = redis.call('TYPE', KEYS[1]).ok == 'hash' and redis.call('HMGET', KEYS[1], unpack(names)) or {}
for i = 1, #names do
  fields[i] = fields[i] or ''
  if #fields[i] > MAX_BYTES then
    return false
  end
end
return fields
