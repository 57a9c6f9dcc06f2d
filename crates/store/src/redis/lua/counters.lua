-- Reads the counters of shards. Follows groups.lua.
-- KEYS: shard streams
-- ARGV: 1 '1' to include the last generated ID
-- Returns { length, last generated ID or nil, consumer groups } for each shard, or nil if it cannot be
-- read. The list ends early once the call has handled `MAX_BYTES`.

local MAX_BYTES = 1048576
-- Listing a group takes about as long as copying this many bytes.
local GROUP_BYTES = 1024

local bytes = 0

-- Returns a shard's length and last generated ID. XINFO STREAM copies its first and its last message.
local function stream_info(key)
  local reply, info = redis.call('XINFO', 'STREAM', key), {}
  for i = 1, #reply, 2 do
    info[reply[i]] = reply[i + 1]
  end
  for _, name in ipairs({ 'first-entry', 'last-entry' }) do
    for _, text in ipairs(info[name] and info[name][2] or {}) do
      bytes = bytes + #text
    end
  end
  return info.length, info['last-generated-id']
end

local function counters(key)
  local groups = consumer_groups(key)
  for _, info in ipairs(groups) do
    local name = info[2]
    bytes = bytes + GROUP_BYTES + #name
  end
  if ARGV[1] ~= '1' then
    return { redis.call('XLEN', key), false, groups }
  end
  local length, last_id = stream_info(key)
  return { length, last_id, groups }
end

local rows = {}
for i, key in ipairs(KEYS) do
  local is_read, row = pcall(counters, key)
  rows[i] = is_read and row
  if bytes >= MAX_BYTES then
    break
  end
end
return rows
