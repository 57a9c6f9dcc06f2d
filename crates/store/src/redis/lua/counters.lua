-- Reads the counters of idle shards. Follows groups.lua.
-- KEYS: shard streams
-- Returns { length, consumer groups } for each shard, or nil if it cannot be read.
local function counters(key)
  return { redis.call('XLEN', key), consumer_groups(key) }
end

local rows = {}
for i, key in ipairs(KEYS) do
  local is_read, row = pcall(counters, key)
  rows[i] = is_read and row
end
return rows
