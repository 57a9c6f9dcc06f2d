-- Measures the backlog of consumer groups in one shard (protocol: "Lag and message flow").
-- KEYS: 1 shard stream, optionally 2 its fence
-- ARGV: 1 the last ID that counts as lag, or '', then the groups to measure, or none for all
-- Returns { 'absent' }, { 'wrong_type', type } or { 'stream', time, length, last generated ID,
-- entries added, has deletions, fence epoch, rows, cost, deferred groups }. Each row is:
-- { name, cursor, lag, is estimate, pending, next ID, oldest pending ID, is at start, skipped,
-- trimmed pending }

-- Once a call has cost this much, the remaining groups are deferred to another call.
local MAX_COST = 200
-- A lag that is too long to count is extrapolated in this many time slices.
local SLICES = 5
-- Slices are split at up to this many pauses in the traffic, which last at least `MIN_PAUSE_MS`.
local MAX_PAUSES = 3
local MIN_PAUSE_MS = 100
-- Lua cannot represent larger times exactly.
local MAX_EXACT_TIME = 2 ^ 53
-- The search for the oldest pending message skips at most this many runs of dangling entries.
local MAX_DANGLING_RUNS = 4

local key = KEYS[1]
local kind = redis.call('TYPE', key).ok
if kind == 'none' then
  return { 'absent' }
end
if kind ~= 'stream' then
  return { 'wrong_type', kind }
end

local stream = to_table(redis.call('XINFO', 'STREAM', key))
local all_groups = redis.call('XINFO', 'GROUPS', key)
local length, added = stream.length, stream['entries-added']
-- One unit per group measured, and per ten groups listed or messages counted.
local cost = #all_groups / 10

-- Like `count_after`, but adds to the call's cost and reports a lower bound as a boolean.
local function count(id, stop)
  local counted, is_partial, oldest, newest, bytes = count_after(key, id, stop)
  cost = cost + counted / 10 + bytes / 16384
  return counted, is_partial == 1, oldest, newest
end

-- Splits an ID into its milliseconds and its sequence number.
local function parts(id)
  local ms, sequence = string.match(id, '(%d+)-(%d+)')
  return tonumber(ms), tonumber(sequence)
end

-- Returns the ID of the last message up to and including `stop`, which must exist.
local function last_until(stop)
  return redis.call('XREVRANGE', key, stop, '-', 'COUNT', 1)[1][1]
end

-- Returns the message before a pause longer than `gap` ms between the two times, if it finds one.
local function find_pause(from, to, gap)
  local step = gap * 2
  while from + step < to and to < MAX_EXACT_TIME do
    cost = cost + 0.25
    local id = last_until(string.format('%.0f', from + step))
    if from + step - parts(id) > gap then
      return id
    end
    step = step * 2
  end
end

-- Counts the messages in (id, stop], extrapolating from the first ones if there are too many. The
-- rate is measured again after each of up to `pauses` pauses. Also returns how many are left.
local function count_slice(id, stop, pauses)
  local counted, is_partial, oldest, newest = count(id, stop)
  if not is_partial then
    return counted, false, pauses
  end
  local ms, sequence = parts(newest)
  local span = ms - parts(oldest) + 1
  local last = last_until(stop)
  local pause = pauses > 0 and find_pause(ms, (parts(last)), math.max(span, MIN_PAUSE_MS))
  local last_ms, last_sequence = parts(pause or last)
  -- Sequence numbers give the number of messages within one millisecond.
  local _, final_sequence = parts(last_until(string.match(newest, '%d+')))
  counted = counted + final_sequence - sequence
  if last_ms > ms then
    local per_ms = span > 1 and counted / span or final_sequence + 1
    counted = counted + per_ms * (last_ms - ms - 1) + last_sequence + 1
  end
  if not pause then
    return counted, true, pauses
  end
  local rest, _, left = count_slice(pause, stop, pauses - 1)
  return counted + rest, true, left
end

-- Returns the number of messages in (id, last], and whether that is an estimate. `counted` messages
-- fitted into one count.
local function extrapolate(id, last, counted)
  -- Counting stops early at large messages, which are expensive to read.
  local slices = counted < MAX_COUNT and 1 or SLICES
  local from, to = parts(id), parts(last)
  local pauses = slices > 1 and MAX_PAUSES or 0
  if to - from < slices or to > MAX_EXACT_TIME then
    slices = 1
  end
  local total, is_estimate = 0, false
  for slice = 1, slices do
    local stop = last
    if slice < slices then
      stop = string.format('%.0f-18446744073709551615', from + math.floor((to - from) * slice / slices))
    end
    local found, is_extrapolated, left = count_slice(id, stop, pauses)
    total = total + found
    is_estimate = is_estimate or is_extrapolated
    id = stop
    pauses = left
  end
  return math.floor(total), is_estimate
end

-- Returns the lag, whether it is an estimate, and the ID of the next message.
local function measure_lag(cursor, reported)
  if length == 0 or cursor == stream['last-entry'][1] or not after(cursor) then
    return 0, false, false
  end
  local first_id = stream['first-entry'][1]
  local following = redis.call('XRANGE', key, after(cursor), '+', 'COUNT', 1)[1]
  if not following then
    return 0, false, false
  end
  if following[1] == first_id then
    return length, false, first_id
  end
  local counted, is_partial, next_id, newest = count(cursor)
  if not is_partial then
    return counted, false, next_id
  end
  -- The lag that Redis reports can be wrong once messages have been removed.
  local is_plausible = reported and reported >= counted and reported < length
  if is_plausible and added == length then
    return reported, false, next_id
  end
  local before, has_more_before = count('0-0', cursor)
  if not has_more_before then
    return length - before, false, next_id
  end
  if is_plausible then
    return reported, true, next_id
  end
  local rest, is_estimate = extrapolate(newest, stream['last-entry'][1], counted)
  return math.min(counted + rest, length - before), is_estimate, next_id
end

-- Returns the part of `lag` up to the ID `last`, and whether that is an estimate.
local function limit_lag(cursor, last, lag, is_estimate)
  local counted, is_partial, _, newest = count(cursor, last)
  if not is_partial then
    return counted, false
  end
  local later, has_more_later = count(last)
  if not has_more_later then
    return math.max(lag - later, counted), is_estimate
  end
  return math.max(math.min(counted + extrapolate(newest, last, counted), lag - later), counted), true
end

local function oldest_pending_id(name)
  local message, is_exact = oldest_pending(key, name, MAX_DANGLING_RUNS)
  return is_exact and message[1]
end

-- Counts pending entries that are older than the first message, up to `MAX_COUNT`.
local function trimmed_pending(group)
  if length == 0 or group.pending == 0 then
    return group.pending
  end
  local stop = '(' .. stream['first-entry'][1]
  local counted = #redis.call('XPENDING', key, group.name, '-', stop, MAX_COUNT)
  cost = cost + counted / 10
  return counted
end

-- Returns the row of one consumer group.
local function measure(group)
  cost = cost + 1
  local cursor = group['last-delivered-id']
  local lag, is_estimate, next_id = measure_lag(cursor, group.lag)
  -- Messages that were neither delivered nor are still there.
  local read = group['entries-read'] or (cursor == '0-0' and 0)
  local skipped = added and read and not is_estimate and added - read - lag
  if not skipped or skipped < 0 or skipped > added - length then
    skipped = false
  end
  local is_at_start = lag == length
  if ARGV[1] ~= '' then
    lag, is_estimate = limit_lag(cursor, ARGV[1], lag, is_estimate)
  end
  return { group.name, cursor, lag, is_estimate and 1 or 0, group.pending, next_id,
    group.pending > 0 and oldest_pending_id(group.name), is_at_start and 1 or 0, skipped,
    trimmed_pending(group) }
end

local wanted, rows, deferred = {}, {}, {}
for i = 2, #ARGV do
  wanted[ARGV[i]] = true
end
local limit = cost + math.max(MAX_COST, cost)
for _, info in ipairs(all_groups) do
  local group = to_table(info)
  if #ARGV == 1 or wanted[group.name] then
    if cost < limit then
      rows[#rows + 1] = measure(group)
    else
      deferred[#deferred + 1] = group.name
    end
  end
end
local has_deletions = (stream['max-deleted-entry-id'] or '0-0') ~= '0-0'
local epoch = KEYS[2] and (redis.call('HMGET', KEYS[2], 'epoch')[1] or '0')
return { 'stream', time_ms(), length, stream['last-generated-id'],
  added or false, has_deletions and 1 or 0, epoch or false, rows, math.floor(cost), deferred }
