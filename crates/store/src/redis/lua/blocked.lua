-- Reads a group's report and its failure list (protocol: "Reports").
-- KEYS: 1 a shard's fence
-- ARGV: 1 group, 2 the size limit of a report, 3 that of a failure list
-- Returns { report, failure list }. One that is missing or too large is ''.
if redis.call('TYPE', KEYS[1]).ok ~= 'hash' then
  return { '', '' }
end

local function within(value, limit)
  return value and #value <= tonumber(limit) and value or ''
end

local fields = redis.call('HMGET', KEYS[1], 'report:' .. ARGV[1], 'failures:' .. ARGV[1])
return { within(fields[1], ARGV[2]), within(fields[2], ARGV[3]) }
