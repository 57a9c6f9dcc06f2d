-- Drops requests that have ended (protocol: "Requests").
--
-- KEYS: the shard and the group's mailbox.
-- ARGV: the consumer group, and then the text of each request to drop.

local has_ended = {}
for position = 2, #ARGV do
  has_ended[ARGV[position]] = true
end
-- The read that follows this script reports a damaged mailbox.
local stored = redis.pcall('HGET', KEYS[2], 'requests')
if type(stored) ~= 'string' then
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
return redis.call('HSET', KEYS[2], 'requests', table.concat(remaining, ' '))
