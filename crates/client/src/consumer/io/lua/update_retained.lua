-- Renews and removes records of retained keys, and returns the IDs of those that do not exist.
--
-- KEYS: the shard and its fence.
-- ARGV: the consumer group, and JSON with `stamp`, `renew` (the IDs of the records that get this
-- stamp) and `finish` (for each record to remove, the commands that store its result).

local records = read_records(KEYS[1], KEYS[2], ARGV[1])
local update = cjson.decode(ARGV[2])
local missing = {}
for _, id in ipairs(update.renew) do
  if records[id] then
    records[id].stamp = update.stamp
  else
    missing[#missing + 1] = id
  end
end
for id, commands in pairs(update.finish) do
  if records[id] then
    for _, command in ipairs(commands) do
      redis.call(unpack(command))
    end
    records[id] = nil
  else
    missing[#missing + 1] = id
  end
end
write_records(KEYS[2], ARGV[1], records)
return missing
