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

local shard, name = KEYS[1], ARGV[1]
if redis.call('XLEN', shard) > 0 or field(redis.call('XINFO', 'STREAM', shard), 'entries-added') ~= 0 then
  return
end
for _, group in ipairs(redis.call('XINFO', 'GROUPS', shard)) do
  if field(group, 'name') == name and field(group, 'last-delivered-id') == '0-0' then
    redis.call('XGROUP', 'SETID', shard, name, '0', 'ENTRIESREAD', '0')
  end
end
