-- Records or completes the skip of a pending message (protocol: "Skip").
-- KEYS: 1 shard stream, 2 its fence
-- ARGV: 1 group, 2 the message's ID, 3 the step, then its arguments:
--   RECORD dead_letter replaced    `replaced` is the dead letter recorded so far, or ''
--   ACKNOWLEDGE deliveries idle    `idle` is the least idle time in ms, or '' if the entry has none
-- Returns 'done', 'not_pending', 'changed' or 'full'.
local shard, fence, group, id = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
local field = 'skip:' .. group

local entry = redis.call('XPENDING', shard, group, id, id, 1)[1]
if not entry then
  return 'not_pending'
end
local skips, positions = pending_skips(shard, group, redis.call('HMGET', fence, field)[1])
local position = positions[id]

if ARGV[3] == 'RECORD' then
  local recorded = position and string.match(skips[position], '=(.*)') or ''
  if recorded ~= ARGV[5] then
    return 'changed'
  end
  if not position and #skips >= MAX_SKIPS then
    return 'full'
  end
  skips[position or #skips + 1] = id .. '=' .. ARGV[4]
  -- A no-op write, so that the script also runs at maxmemory. See allow_oom in common.lua.
  redis.call('XACK', shard, '', '0-0')
else
  -- Reading or claiming an entry resets its idle time.
  local idle, least_idle = entry[3], tonumber(ARGV[5])
  local is_claimed = (least_idle and idle < least_idle) or (not least_idle and idle >= 0)
  if is_claimed or entry[4] ~= tonumber(ARGV[4]) or not position then
    return 'changed'
  end
  redis.call('XACK', shard, group, id)
  table.remove(skips, position)
end
redis.call('HSET', fence, field, table.concat(skips, ' '))
return 'done'
