-- Renews a record and stores the results of its keys. Returns whether the record existed. Follows
-- retained.lua.
--
-- ARGV: the consumer group, the record's ID, and JSON with `stamp`, `results` (the `position` of each
-- key that has just ended, and the `commands` that store its result), `ended` (all keys that have ended
-- so far) and `isLast` (whether no other key is left).

local function contains(ended, position)
  local index = math.floor(position / 4) + 1
  local digit = tonumber(tostring(ended.bits):sub(index, index), 16) or 0
  return math.floor(digit / 2 ^ (position % 4)) % 2 == 1
end

require_group()
local id, update = ARGV[2], cjson.decode(ARGV[3])
local records = read_entries(RECORDS)
if not records[id] then
  -- This write lets WAIT confirm the read.
  write_entries(RECORDS, records)
  return 0
end

local ended = read_entries(ENDED_KEYS)
local stored = ended[id] or { count = 0, bits = '' }
for _, result in ipairs(update.results) do
  -- After an earlier try has stored the result, the key belongs to the shard's owner.
  if not contains(stored, result.position) then
    for _, command in ipairs(result.commands) do
      redis.call(unpack(command))
    end
  end
end

if update.isLast then
  records[id] = nil
  keep_only(records)
  return 1
end
if update.ended.count > (tonumber(stored.count) or 0) then
  ended[id] = update.ended
  write_entries(ENDED_KEYS, ended)
end
records[id].stamp = update.stamp
write_entries(RECORDS, records)
return 1
