-- Drops the requests that have ended, and returns the list of the others (protocol: "Requests").
--
-- KEYS: the shard and the group's mailbox.
-- ARGV: the consumer group, and then the text of each request that the owner has found to have ended.
local MAX_REQUESTS_BYTES = 65536

local has_ended = {}
for position = 2, #ARGV do
  has_ended[ARGV[position]] = true
end

-- A skip that outlived its pending entry would drop the message if it were delivered again.
local function is_finished_skip(request)
  local id = string.match(request, '^message:(%d+%-%d+):')
  return id ~= nil and redis.pcall('XPENDING', KEYS[1], ARGV[1], id, id, 1)[1] == nil
end

local stored = redis.pcall('HGET', KEYS[2], 'requests') or ''
if type(stored) == 'table' then
  return stored
elseif stored == '' or #stored > MAX_REQUESTS_BYTES then
  return ''
end
-- This fails if the command is denied, which would make every skip look finished.
redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', 1)
local remaining = {}
for request in string.gmatch(stored, '%S+') do
  if not has_ended[request] and not is_finished_skip(request) then
    remaining[#remaining + 1] = request
  end
end
local list = table.concat(remaining, ' ')
if list ~= stored then
  -- The empty XACK lets the script write at `maxmemory`.
  redis.pcall('XACK', KEYS[1], ARGV[1], '0-0')
  redis.call('HSET', KEYS[2], 'requests', list)
end
return list
