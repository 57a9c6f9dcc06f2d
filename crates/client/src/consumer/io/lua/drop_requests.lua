-- Drops requests that have ended (protocol: "Requests").
--
-- KEYS: the shard and its fence.
-- ARGV: the consumer group, the field of the requests, and then the text of each one to drop.

local has_ended = {}
for position = 3, #ARGV do
  has_ended[ARGV[position]] = true
end
local stored = redis.call('HGET', KEYS[2], ARGV[2])
if not stored then
  return 0
end
local remaining = {}
for request in string.gmatch(stored, '%S+') do
  if not has_ended[request] then
    remaining[#remaining + 1] = request
  end
end
-- The empty XACK lets the script write at `maxmemory`.
redis.pcall('XACK', KEYS[1], ARGV[1], '0-0')
return redis.call('HSET', KEYS[2], ARGV[2], table.concat(remaining, ' '))
