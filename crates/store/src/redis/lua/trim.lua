-- Trims the messages that every consumer group has acknowledged and that are older than the replay
-- window (protocol: "Retention").
-- KEYS: 1 shard stream
-- ARGV: 1 window in ms, 2 deadline in ms of server time or '' to only count, 3 the time in ms
-- at which a scale-in had drained the shard or 0, then the groups that must exist
-- Returns { count, 1 if more may be trimmable, { group, reason, oldest ID } or nil }.

-- The number of messages that one call trims or counts.
local MAX_MESSAGES = 10000

local key = KEYS[1]
local not_after = tonumber(ARGV[2])
local now = time_ms()
if not_after and now > not_after then
  return { 0, 1, false }
end
if redis.call('TYPE', key).ok ~= 'stream' then
  return { 0, 0, false }
end
local stream = to_table(redis.call('XINFO', 'STREAM', key))
if not not_after then
  -- A no-op that fails if trimming would be rejected.
  redis.call('XTRIM', key, 'MAXLEN', stream.length)
end
if stream.length == 0 then
  return { 0, 0, false }
end

-- Compares as strings, because Lua numbers lose precision above 2^53.
local function sortable(id)
  local ms, sequence = string.match(id, '(%d+)-(%d+)')
  return string.rep('0', 20 - #ms) .. ms .. string.rep('0', 20 - #sequence) .. sequence
end

-- `keep` is the lowest ID that must stay.
local keep = string.format('%.0f-0', math.max(0, now - tonumber(ARGV[1])))
local holder = false
-- Lowers `keep` to the entry that a group still needs, if there is one.
local function hold(group, reason, entry)
  if entry and sortable(entry[1]) < sortable(keep) then
    keep = entry[1]
    holder = { group, reason, entry[1] }
  end
end

local first = stream['first-entry']
local exists = {}
local groups = redis.call('XINFO', 'GROUPS', key)
for _, info in ipairs(groups) do
  local group = to_table(info)
  exists[group.name] = true
  -- Pending entries before the first message have no message to protect.
  hold(group.name, 'PENDING', redis.call('XPENDING', key, group.name, first[1], '+', 1)[1])
  local start = after(group['last-delivered-id'])
  hold(group.name, 'UNDELIVERED', start and redis.call('XRANGE', key, start, '+', 'COUNT', 1)[1])
end
for i = 4, #ARGV do
  if not exists[ARGV[i]] then
    hold(ARGV[i], 'GROUP_MISSING', first)
  end
end
-- Without consumer groups, only the drain shows which messages have been read.
local drained = ARGV[3] .. '-0'
if #groups == 0 and sortable(drained) < sortable(keep) then
  keep = drained
end
if sortable(keep) <= sortable(first[1]) then
  return { 0, 0, holder }
end

if not not_after then
  if sortable(stream['last-entry'][1]) < sortable(keep) then
    return { stream.length, 0, holder }
  end
  local count, more = count_after(key, '0-0', '(' .. keep, MAX_MESSAGES)
  return { count, more, holder }
end

-- `~` removes only whole nodes. The rest is counted and trimmed by length, because an exact MINID
-- has no LIMIT, and on Redis 6.2 removes newer messages too if a node spans more than 24 days.
local trimmed = redis.call('XTRIM', key, 'MINID', '~', keep, 'LIMIT', MAX_MESSAGES)
local rest, more = count_after(key, '0-0', '(' .. keep)
return { trimmed + redis.call('XTRIM', key, 'MAXLEN', stream.length - trimmed - rest), more, holder }
