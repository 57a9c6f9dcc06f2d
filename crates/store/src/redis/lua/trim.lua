-- Trims the start of a shard, up to the first message that a consumer group needs or that is inside
-- the replay window (protocol: "Retention").
--
-- It decides from cursors and pending IDs, and reads only the messages that it trims and those that
-- hold it back. Follows retention.lua, and only counts if there is no deadline.
-- Argument: the most messages to trim, which may be 0
-- Returns { count, 1 if more may be trimmable, 1 if a group needs a message that is old enough, 1 if
-- a group has not read such a message, the groups' pending entries, { group, reason, oldest ID, ms
-- beyond the window } or nil, the group with the most pending entries or nil }.

-- The number of messages that one call trims or counts.
local MAX_MESSAGES = 10000
-- The search for a needed message skips at most this many runs of dangling pending entries.
local MAX_DANGLING_RUNS = 4
local MAX_LENGTH = '9223372036854775807'

if is_stream and not not_after then
  -- A no-op that fails if trimming would be rejected.
  redis.call('XTRIM', key, 'MAXLEN', MAX_LENGTH)
end
if is_late or not is_stream or window_start_ms <= 0 then
  return with_cache({ 0, is_late and 1 or 0, 0, 0, total_pending, false, false })
end

-- Returns a string that sorts like the start of a range, which is exclusive after a `(`.
local function position(start)
  return sortable(start) .. (string.sub(start, 1, 1) == '(' and '1' or '0')
end

-- Returns the group that needs the earliest range of IDs from `from`, with its reason and start. It
-- leaves out the pending entries of the groups in `ignored`.
local function earliest_need(from, ignored)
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
    local has_pending = group.pending > 0 and not ignored[group.name]
    local entry = has_pending and redis.call('XPENDING', key, group.name, from, '+', 1)[1]
    need(group.name, 'PENDING', entry and entry[1])
    need(group.name, 'UNDELIVERED', after(group['last-delivered-id']))
  end
  for _, name in ipairs(missing) do
    need(name, 'GROUP_MISSING', from)
  end
  return earliest
end

-- Returns the first existing message outside the window that a group needs, and that need. A pending
-- entry whose message was deleted needs nothing, so this repeats until a group needs the message itself.
local function first_needed(ignored)
  local id
  for _ = 0, MAX_DANGLING_RUNS + 1 do
    local need = earliest_need(id or '0-0', ignored)
    if need and need.start == id then
      return id, need
    end
    local message = need and read_range(key, need.start, string.format('%.0f', window_start_ms - 1), 1)[1]
    id = message and message[1]
    if not id then
      break
    end
  end
  return id
end

local oldest, need = first_needed({})
if need and need.reason == 'PENDING' and is_required[need.group] then
  -- A pending message keeps only itself, and the lag of a coordinated group reports it.
  need = select(2, first_needed(is_required))
end
local overdue_ms = need and window_start_ms - string.match(need.start, '%d+')
local holder = need and { need.group, need.reason, need.start, overdue_ms }
local is_blocked = oldest and position(oldest) < position(limit_id)
-- The lowest ID that must stay.
local keep = is_blocked and oldest or limit_id
local first_unread = is_blocked and first_needed(exists)
local has_unread = first_unread and position(first_unread) < position(limit_id)

local most_pending = { name = false, pending = 0 }
for _, group in ipairs(groups) do
  if group.pending > most_pending.pending then
    most_pending = group
  end
end

local function reply(count, more)
  local blocked, unread = is_blocked and 1 or 0, has_unread and 1 or 0
  return with_cache({ count, more, blocked, unread, total_pending, holder or false, most_pending.name })
end

if keep == '0-0' then
  return reply(0, 0)
end
local allowed = tonumber(argument)
if allowed == 0 then
  return reply(0, 1)
end

-- A cached message may be gone. Counting it would make the trim by length remove one that must stay.
known_large = {}
if not not_after then
  return reply(count_after(key, '0-0', '(' .. keep, MAX_MESSAGES))
end

-- `~` removes only whole nodes. The rest is counted and trimmed by length, because an exact MINID
-- has no LIMIT, and on Redis 6.2 removes newer messages too if a node spans more than 24 days.
local trimmed = redis.call('XTRIM', key, 'MINID', '~', keep, 'LIMIT', math.min(allowed, MAX_MESSAGES))
local rest, more = 0, 1
if trimmed < allowed then
  rest, more = count_after(key, '0-0', '(' .. keep, math.min(allowed - trimmed, MAX_COUNT))
end
if rest > 0 then
  trimmed = trimmed + redis.call('XTRIM', key, 'MAXLEN', redis.call('XLEN', key) - rest)
end
if trimmed > 0 then
  local left = more == 1 and redis.call('XRANGE', key, '-', '(' .. keep, 'COUNT', 1)[1]
  local ms, sequence = string.match(left and left[1] or keep, '(%d+)-(%d+)')
  record_removal(tonumber(ms) + (sequence == '0' and 0 or 1))
end
for id in pairs(found_large) do
  if position(id) < position(keep) then
    found_large[id] = false
  end
end
return reply(trimmed, more)
