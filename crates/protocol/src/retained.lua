-- The retained keys in a shard's fence (protocol: "Retained keys").

-- Returns the records by their IDs. Fails unless the shard has the consumer group.
-- The empty XACK counts as a write, after which Redis lets a script write at `maxmemory`.
local function read_records(shard, fence, group)
  redis.call('XPENDING', shard, group, '-', '+', 1)
  redis.pcall('XACK', shard, group, '0-0')
  local _, stored = pcall(cjson.decode, redis.call('HGET', fence, 'retained:' .. group) or '{}')
  local records = {}
  for id, record in pairs(type(stored) == 'table' and stored or {}) do
    if type(id) == 'string' and type(record) == 'table' then
      records[id] = record
    end
  end
  return records
end

-- Stores the records, and returns their JSON. It always writes, so that WAIT also confirms a read.
local function write_records(fence, group, records)
  local json = cjson.encode(records)
  redis.call('HSET', fence, 'retained:' .. group, json)
  if next(records) == nil then
    -- A user without this command leaves `{}`, which means the same.
    redis.pcall('HDEL', fence, 'retained:' .. group)
  end
  return json
end

-- Removes the records that have expired, and returns the JSON of the others. From the position
-- `first` on, ARGV has the ID and the last seen stamp of each expired record.
local function poll_records(shard, fence, group, first)
  local records = read_records(shard, fence, group)
  for position = first, #ARGV, 2 do
    local id, stamp = ARGV[position], ARGV[position + 1]
    if records[id] and records[id].stamp == stamp then
      records[id] = nil
    end
  end
  return write_records(fence, group, records)
end
