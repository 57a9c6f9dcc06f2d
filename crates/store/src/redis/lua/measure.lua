-- The one measurement of a group's unread messages (protocol: "Lag and message flow"). Follows
-- large.lua, and ends the script with { 'absent' } or { 'wrong_type', type } unless KEYS[1] is a stream.

-- Once a call has cost this much, the remaining groups are not measured.
local MAX_COST = 200
-- A lag that is too long to count is extrapolated in this many time slices.
local SLICES = 5
-- Slices are split at up to this many pauses in the traffic, which last at least `MIN_PAUSE_MS`.
local MAX_PAUSES = 3
local MIN_PAUSE_MS = 100
-- Lua cannot represent larger times exactly.
local MAX_EXACT_TIME = 2 ^ 53
-- A shard is taken to have large messages if it uses more memory than these two allow.
local SMALL_SHARD_BYTES = 4194304
local SMALL_MESSAGE_BYTES = 16384

local key = KEYS[1]
local kind = redis.call('TYPE', key).ok
if kind == 'none' then
  return with_cache({ 'absent' })
end
if kind ~= 'stream' then
  return with_cache({ 'wrong_type', kind })
end

local length = shard_length()
local all_groups = {}
for i, info in ipairs(redis.call('XINFO', 'GROUPS', key)) do
  all_groups[i] = to_table(info)
end
-- Unlike the large-message cache, the memory use does not show which messages are large.
local uses_much_memory = length > 0
  and (shard_memory() or 0) > SMALL_SHARD_BYTES + length * SMALL_MESSAGE_BYTES
local has_large_messages = uses_much_memory or (length > 0 and next(known_large) ~= nil)

-- Returns the messages ever added according to a group's counters, or nil.
local function added_by(group)
  local read = group['entries-read'] or (group['last-delivered-id'] == '0-0' and 0)
  return read and group.lag and read + group.lag or nil
end

-- XINFO STREAM copies the first and the last message, so it is left out if they may be large.
local stream = {}
local added, first_id, last_id
if has_large_messages then
  for _, group in ipairs(all_groups) do
    if (added_by(group) or 0) >= (added or length) then
      added = added_by(group)
    end
  end
else
  stream = to_table(redis.call('XINFO', 'STREAM', key))
  added = stream['entries-added']
  if length > 0 then
    first_id, last_id = stream['first-entry'][1], stream['last-entry'][1]
    record_if_large(stream['first-entry'])
    record_if_large(stream['last-entry'])
  end
end

-- One unit per group measured, and per ten groups listed or messages counted.
local cost = #all_groups / 10
local cost_limit = cost + math.max(MAX_COST, cost)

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
  local large = known_large_in('-', stop, true)
  local start = large and after(large[1]) or '-'
  local message = redis.call('XREVRANGE', key, stop, start, 'COUNT', 1)[1] or large
  record_if_large(message)
  return message[1]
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

-- Returns the number of a group's unread messages, whether that is an estimate, and the ID of the
-- first one, or false if there is none or it was not read.
local function measure_unread(group)
  cost = cost + 1
  local cursor, reported = group['last-delivered-id'], group.lag
  if length == 0 or cursor == last_id or not after(cursor) then
    return 0, false, false
  end
  if has_large_messages and cursor == '0-0' then
    return length, false, false
  end
  -- The lag that Redis reports can be wrong once messages have been removed.
  if has_large_messages and added_by(group) == length and reported >= 0 and reported < length then
    return reported, false, false
  end
  local following = read_range(key, after(cursor), '+', 1)[1]
  if not following then
    return 0, false, false
  end
  if following[1] == first_id then
    return length, false, first_id
  end
  if has_large_messages and reported and reported > 0 then
    return math.min(reported, length), true, following[1]
  end
  local counted, is_partial, next_id, newest = count(cursor)
  if not is_partial then
    return counted, false, next_id
  end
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
  local rest, is_estimate = extrapolate(newest, last_id or last_until('+'), counted)
  return math.min(counted + rest, length - before), is_estimate, next_id
end
