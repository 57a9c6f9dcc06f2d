-- Clears the marks of full shards (protocol: "Full shards"). Writes only to a fence that has one.
-- KEYS: shard fences
-- ARGV: 1 the age in ms below which a mark stays
-- Returns for each fence 1 if its mark stays, or nil.

local function is_recent(marked_at)
  local time = redis.call('TIME')
  -- After a failover, a mark can be ahead of the clock.
  return marked_at and math.abs(time[1] * 1000 + math.floor(time[2] / 1000) - marked_at) < tonumber(ARGV[1])
end

local rows = {}
for i, fence in ipairs(KEYS) do
  local mark = redis.pcall('HMGET', fence, 'fullAt')[1]
  rows[i] = mark and is_recent(tonumber(mark)) or false
  if mark and not rows[i] then
    redis.call('HDEL', fence, 'fullAt')
  end
end
return rows
