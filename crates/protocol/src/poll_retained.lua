-- Removes the records that have expired, and returns the JSON of the others.
--
-- KEYS: the shard and its fence.
-- ARGV: the consumer group, then the ID and the last seen stamp of each expired record.

local records = read_records(KEYS[1], KEYS[2], ARGV[1])
for position = 2, #ARGV, 2 do
  local id, stamp = ARGV[position], ARGV[position + 1]
  if records[id] and records[id].stamp == stamp then
    records[id] = nil
  end
end
return write_records(KEYS[2], ARGV[1], records)
