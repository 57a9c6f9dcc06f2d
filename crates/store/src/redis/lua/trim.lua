-- Trims the messages that every consumer group has acknowledged and that are older than the replay
-- window (protocol: "Retention").
--
-- Redis cannot return a message's ID without copying its payload. The script therefore reads only
-- messages that it trims, and the one that holds it back. If that is large, the caller remembers it.
-- KEYS: 1 shard stream
-- ARGV: 1 window in ms, 2 deadline in ms of server time or '' to only count, 3 the time in ms
-- at which a scale-in had drained the shard or 0, 4 the ID of a large message that is assumed to
-- exist or '', then the groups that must exist
-- Returns { count, 1 if more may be trimmable, { group, reason, oldest ID, ms beyond the window }
-- or nil, the ID of a large message that it read or nil }.

-- The number of messages that one call trims or counts.
local MAX_MESSAGES = 10000
-- The search for the holder skips at most this many runs of dangling pending entries.
local MAX_DANGLING_RUNS = 4
local MAX_LENGTH = '9223372036854775807'
local NOTHING = { 0, 0, false, false }

local key = KEYS[1]
local not_after = tonumber(ARGV[2])
local now = time_ms()
if not_after and now > not_after then
  return { 0, 1, false, false }
end
if redis.call('TYPE', key).ok ~= 'stream' then
  return NOTHING
end
if not not_after then
  -- A no-op that fails if trimming would be rejected.
  redis.call('XTRIM', key, 'MAXLEN', MAX_LENGTH)
end

local groups = {}
local exists = {}
for i, info in ipairs(redis.call('XINFO', 'GROUPS', key)) do
  groups[i] = to_table(info)
  exists[groups[i].name] = true
end
local window_start_ms = now - tonumber(ARGV[1])
local limit_ms = window_start_ms
if #groups == 0 then
  -- Without consumer groups, only the drain shows which messages have been read.
  limit_ms = math.min(limit_ms, tonumber(ARGV[3]))
end

-- Returns a string that sorts like the start of a range, which is exclusive after a `(`. Lua numbers
-- lose precision above 2^53.
local function sortable(start)
  local exclusive, ms, sequence = string.match(start, '(%(?)(%d+)-(%d+)')
  return string.rep('0', 20 - #ms) .. ms .. string.rep('0', 20 - #sequence) .. sequence .. #exclusive
end

local function id_at(ms)
  return string.format('%.0f-0', math.max(0, ms))
end

local window_start = id_at(window_start_ms)
if window_start == '0-0' then
  return NOTHING
end

-- Returns the group that needs the earliest range of IDs from `from`, with its reason and start.
local function earliest_need(from)
  local earliest
  local function need(group, reason, start)
    if start and sortable(start) < sortable(from) then
      start = from
    end
    if start and (not earliest or sortable(start) < sortable(earliest.start)) then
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

local large_message = false

-- Returns the ID of the first message from `start` that is older than the window, if there is one.
local function first_overdue(start)
  local known = ARGV[4] ~= '' and ARGV[4]
  if known and (sortable(known) < sortable(start) or sortable(known) >= sortable(window_start)) then
    known = false
  end
  local message = redis.call('XRANGE', key, start, '(' .. (known or window_start), 'COUNT', 1)[1]
  if not message then
    return known
  end
  local bytes = 0
  for _, text in ipairs(message[2]) do
    bytes = bytes + #text
  end
  large_message = bytes >= MAX_COUNT_BYTES and message[1]
  return message[1]
end

-- No group needs a message before `oldest`. Nobody needs `oldest` either if a dangling entry led to it.
local oldest, holder = false, false
for _ = 0, MAX_DANGLING_RUNS + 1 do
  local need = earliest_need(oldest or '0-0')
  if need and need.start == oldest then
    holder = { need.group, need.reason, oldest, window_start_ms - string.match(oldest, '%d+') }
    break
  end
  oldest = need and first_overdue(need.start)
  if not oldest then
    break
  end
end

-- `keep` is the lowest ID that must stay.
local keep = id_at(limit_ms)
if oldest and sortable(oldest) < sortable(keep) then
  keep = oldest
end
if keep == '0-0' then
  return { 0, 0, holder, large_message }
end

if not not_after then
  local count, more = count_after(key, '0-0', '(' .. keep, MAX_MESSAGES)
  return { count, more, holder, large_message }
end

-- `~` removes only whole nodes. The rest is counted and trimmed by length, because an exact MINID
-- has no LIMIT, and on Redis 6.2 removes newer messages too if a node spans more than 24 days.
local trimmed = redis.call('XTRIM', key, 'MINID', '~', keep, 'LIMIT', MAX_MESSAGES)
local rest, more = count_after(key, '0-0', '(' .. keep)
if rest > 0 then
  trimmed = trimmed + redis.call('XTRIM', key, 'MAXLEN', stream_length(key) - rest)
end
return { trimmed, more, holder, large_message }
