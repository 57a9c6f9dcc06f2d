-- Reads the marks of full shards (protocol: "Full shards").
-- KEYS: shard fences
-- Returns for each fence 1 if it has a mark, or nil.

local rows = {}
for i, fence in ipairs(KEYS) do
  rows[i] = redis.pcall('HMGET', fence, 'fullAt')[1] and 1 or false
end
return rows
