-- Starts the `entries-read` counter of a consumer group on a shard that has never had a message.
-- Otherwise Redis 7.0 derives it at the first read, which hides what was trimmed before then.
-- KEYS: 1 shard stream
-- ARGV: 1 group

local function field(list, name)
  for i = 1, #list, 2 do
    if list[i] == name then
      return list[i + 1]
    end
  end
end

local shard = KEYS[1]
local name = ARGV[1]
for _, group in ipairs(redis.call('XINFO', 'GROUPS', shard)) do
  -- No lag at the start means that the shard is empty, so XINFO STREAM has no message to copy.
  local is_empty = field(group, 'last-delivered-id') == '0-0' and field(group, 'lag') == 0
  if field(group, 'name') == name and is_empty then
    if field(redis.call('XINFO', 'STREAM', shard), 'entries-added') == 0 then
      redis.call('XGROUP', 'SETID', shard, name, '0', 'ENTRIESREAD', '0')
    end
  end
end
