-- Adds requests to a shard's list, and drops those that have ended. Follows requests.lua.
-- ARGV: 2 the length in bytes up to which the list may grow, then the requests
-- Returns the number of requests, from the first one on, that are now in the list or have ended.
-- Returns nil if the mailbox has another type.
local mailbox_type = redis.call('TYPE', mailbox).ok
if mailbox_type ~= 'hash' and mailbox_type ~= 'none' then
  return false
end

local max_bytes = math.min(tonumber(ARGV[2]), MAX_REQUESTS_BYTES)
local requests, is_listed, length = {}, {}, 0

local function append(request)
  requests[#requests + 1] = request
  is_listed[request] = true
  length = length + #request + 1
end

local stored = stored_requests()
for request in string.gmatch(stored, '[^ ]+') do
  if is_open(request) then
    append(request)
  end
end

local accepted = 0
for i = 3, #ARGV do
  local request = ARGV[i]
  if not is_listed[request] and is_open(request) then
    if length + #request > max_bytes then
      break
    end
    append(request)
  end
  accepted = accepted + 1
end

local list = table.concat(requests, ' ')
if cursor and list ~= stored then
  -- A no-op write, so that the script also runs at maxmemory. See allow_oom in common.lua.
  redis.call('XACK', shard, '', '0-0')
  redis.call('HSET', mailbox, 'requests', list)
end
return accepted
