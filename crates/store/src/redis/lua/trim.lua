-- Trims the messages that every consumer group has acknowledged and that are older than the replay
-- window (protocol: "Retention").
--
-- It decides from cursors and pending IDs, and reads only the messages that it trims and the one
-- that holds it back. Follows large.lua.
-- KEYS: 1 shard stream
-- ARGV: 1 window in ms, 2 deadline in ms of server time or '' to only count, 3 the time in ms
-- at which a scale-in had drained the shard or 0, 4 the most messages to trim, then the groups
-- that must exist
-- Returns { count, 1 if more may be trimmable, { group, reason, oldest ID, ms beyond the window }
-- or nil }.

-- The number of messages that one call trims or counts.
local MAX_MESSAGES = 10000
-- The search for the holder skips at most this many runs of dangling pending entries.
local MAX_DANGLING_RUNS = 4
local MAX_LENGTH = '9223372036854775807'

local key = KEYS[1]
local not_after = tonumber(ARGV[2])
local now = time_ms()
if not_after and now > not_after then
  return with_cache({ 0, 1, false })
end
if redis.call('TYPE', key).ok ~= 'stream' then
  return with_cache({ 0, 0, false })
end
if not not_after then
  -- A no-op that fails if trimming would be rejected.
  redis.call('XTRIM', key, 'MAXLEN', MAX_LENGTH)
end

local groups = {}
local exists = {}
for i, info in ipairs(consumer_groups(key)) do
  groups[i] = to_table(info)
  exists[groups[i].name] = true
end
local window_start_ms = now - tonumber(ARGV[1])
if window_start_ms <= 0 then
  return with_cache({ 0, 0, false })
end
local limit_ms = window_start_ms
if #groups == 0 then
  -- Without consumer groups, only the drain shows which messages have been read.
  limit_ms = math.min(limit_ms, tonumber(ARGV[3]))
end

-- Returns a string that sorts like the start of a range, which is exclusive after a `(`.
local function position(start)
  return sortable(start) .. (string.sub(start, 1, 1) == '(' and '1' or '0')
end

-- Returns the group that needs the earliest range of IDs from `from`, with its reason and start.
local function earliest_need(from)
  local earliest
  local function need(group, reason, start)
    if start and position(start) < position(from) then
      start = from
    end
    if start and (not earliest or position(start) < position(earliest.start)) then
      earliest = { group = group, reason = reason, start = start }
    end
  end
  for _, group in ipairs(groups) do
    local entry = group.pending > 0 and redis.call('XPENDING', key, group.name, from, '+', 1)[1]
    need(group.name, 'PENDING', entry and entry[1])
    need(group.name, 'UNDELIVERED', after(group['last-delivered-id']))
  end
  for i = 5, #ARGV do
    need(ARGV[i], 'GROUP_MISSING', not exists[ARGV[i]] and from)
  end
  return earliest
end

-- Advance `oldest` to the first existing message that a group needs. A pending entry whose message
-- was deleted needs nothing, so repeat until a group needs `oldest` itself.
local oldest, holder = false, false
for _ = 0, MAX_DANGLING_RUNS + 1 do
  local need = earliest_need(oldest or '0-0')
  if need and need.start == oldest then
    holder = { need.group, need.reason, oldest, window_start_ms - string.match(oldest, '%d+') }
    break
  end
  local message = need and read_range(key, need.start, string.format('%.0f', window_start_ms - 1), 1)[1]
  oldest = message and message[1]
  if not oldest then
    break
  end
end

-- `keep` is the lowest ID that must stay.
local keep = string.format('%.0f-0', math.max(0, limit_ms))
if oldest and position(oldest) < position(keep) then
  keep = oldest
end
if keep == '0-0' then
  return with_cache({ 0, 0, holder })
end

-- A cached message may be gone. Counting it would make the trim by length remove one that must stay.
known_large = {}
if not not_after then
  local count, more = count_after(key, '0-0', '(' .. keep, MAX_MESSAGES)
  return with_cache({ count, more, holder })
end

-- `~` removes only whole nodes. The rest is counted and trimmed by length, because an exact MINID
-- has no LIMIT, and on Redis 6.2 removes newer messages too if a node spans more than 24 days.
local allowed = tonumber(ARGV[4])
local trimmed = redis.call('XTRIM', key, 'MINID', '~', keep, 'LIMIT', math.min(allowed, MAX_MESSAGES))
local rest, more = 0, 1
if trimmed < allowed then
  rest, more = count_after(key, '0-0', '(' .. keep, math.min(allowed - trimmed, MAX_COUNT))
end
if rest > 0 then
  trimmed = trimmed + redis.call('XTRIM', key, 'MAXLEN', redis.call('XLEN', key) - rest)
end
for id in pairs(found_large) do
  if position(id) < position(keep) then
    found_large[id] = false
  end
end
return with_cache({ trimmed, more, holder })
