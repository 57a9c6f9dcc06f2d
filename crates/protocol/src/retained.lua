-- The retained keys in a shard's fence (protocol: "Retained keys").
--
-- KEYS: the shard and its fence.
-- ARGV: the consumer group comes first.

-- Each field is a JSON object with an entry for each record's ID.
local RECORDS, ENDED_KEYS, ALL_KEYS = 'retained:', 'retained-ended:', 'retained-keys:'

-- Fails unless the shard has the consumer group. The empty XACK counts as a write, after which Redis
-- lets a script write at `maxmemory`.
local function require_group()
  redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', 1)
  redis.pcall('XACK', KEYS[1], ARGV[1], '0-0')
end

local function read_json(field)
  return redis.call('HGET', KEYS[2], field .. ARGV[1]) or ''
end

local function read_entries(field)
  local _, stored = pcall(cjson.decode, read_json(field))
  local entries = {}
  for id, entry in pairs(type(stored) == 'table' and stored or {}) do
    if type(id) == 'string' and type(entry) == 'table' then
      entries[id] = entry
    end
  end
  return entries
end

local function write_entries(field, entries)
  redis.call('HSET', KEYS[2], field .. ARGV[1], cjson.encode(entries))
  if next(entries) == nil then
    -- A user without this command leaves `{}`, which means the same.
    redis.pcall('HDEL', KEYS[2], field .. ARGV[1])
  end
end

-- Stores the records that remain, and drops the keys of all others.
local function keep_only(records)
  write_entries(RECORDS, records)
  for _, field in ipairs({ ENDED_KEYS, ALL_KEYS }) do
    local entries = next(records) and read_entries(field) or {}
    for id in pairs(entries) do
      if not records[id] then
        entries[id] = nil
      end
    end
    write_entries(field, entries)
  end
end

-- Removes the records that have expired, and writes nothing if there are none. From the position
-- `first` on, ARGV has the ID and the last seen stamp of each.
local function remove_expired(first)
  require_group()
  local records = read_entries(RECORDS)
  local has_removed = false
  for position = first, #ARGV, 2 do
    local id, stamp = ARGV[position], ARGV[position + 1]
    if records[id] and records[id].stamp == stamp then
      records[id] = nil
      has_removed = true
    end
  end
  if has_removed then
    keep_only(records)
  end
end
