-- The drain check, prepended to the scripts that inspect shards (protocol: "Resizing").
-- Follows groups.lua.
--
-- It writes nothing and does a bounded amount of work. The pending list and the stream are
-- intersected by seeking alternately in each, so a long run of acknowledged messages or of dangling
-- entries (pending entries whose message was deleted) costs one step.

-- Counting of undelivered and pending messages stops here.
local MAX_COUNT = 100
-- XRANGE returns payloads, so counting also stops at this size.
local MAX_COUNT_BYTES = 262144
-- Small messages can be followed by large ones, which one XRANGE would load all at once.
local MAX_MESSAGES_PER_READ = 8
-- Commands that one script call may spend on pending entries.
local RESUMABLE_BUDGET = 2000
local ATOMIC_BUDGET = 10000
-- The budget when the shard is known to be blocked and only the counts are needed.
local COUNT_ONLY_BUDGET = 500
-- Redis rejects an exclusive range that starts at this ID.
local LAST_ID = '18446744073709551615-18446744073709551615'

-- Returns the exclusive range start for an ID, or nil.
local function after(id)
  if id == LAST_ID then
    return nil
  end
  return '(' .. id
end

-- Converts a flat list of names and values to a table.
local function to_table(list)
  local fields = {}
  for i = 1, #list, 2 do
    fields[list[i]] = list[i + 1]
  end
  return fields
end

local function time_ms()
  local time = redis.call('TIME')
  return time[1] * 1000 + math.floor(time[2] / 1000)
end

-- Redis cannot list IDs without copying the payloads, which takes long for a large message. With
-- `large.lua`, a script keeps such IDs in the large-message cache and does not read them again.
local skips_known_large = false
-- The state of each known large message, by ID: 'present', 'likely' if the shard has changed since
-- the message was read, or 'doubtful' if the message must be read again before it counts.
local known_large = {}
-- The size of each large message that this call has read, or false if it turned out to be gone.
local found_large = {}
-- The `key_digest` of each known large message, by ID.
local large_keys = {}
local LARGE_BYTES = 1048576
-- A known large message counts for this much, so that a count passes only a few of them.
local KNOWN_LARGE_BYTES = MAX_COUNT_BYTES / 4

-- Returns the SHA-1 of a message's `rsc-key`, or false if it has none. If the field is repeated, its
-- last value counts, as it does for consumers.
local function key_digest(message)
  if message.is_known_large then
    return large_keys[message[1]]
  end
  local fields = message[2]
  for i = #fields - 1, 1, -2 do
    if fields[i] == 'rsc-key' then
      return redis.sha1hex(fields[i + 1])
    end
  end
  return false
end

-- Records a message in the large-message cache if it is large. Returns its size in bytes.
local function record_if_large(message)
  if message.is_known_large then
    return KNOWN_LARGE_BYTES
  end
  local bytes = 0
  for _, text in ipairs(message[2]) do
    bytes = bytes + #text
  end
  -- Many small fields are as slow to copy as a large one.
  if bytes + #message[2] * 64 >= LARGE_BYTES then
    found_large[message[1]] = bytes
    if skips_known_large then
      known_large[message[1]] = 'present'
      large_keys[message[1]] = key_digest(message)
    end
  end
  return bytes
end

-- Returns whether a known large message counts as existing. Reads it again if that is doubtful.
local function confirm_large(key, id)
  if known_large[id] == 'doubtful' then
    known_large[id] = nil
    found_large[id] = false
    local message = redis.call('XRANGE', key, id, id)[1]
    if message then
      record_if_large(message)
    end
    return message ~= nil
  end
  return true
end

-- Converts an ID or a range bound to a string that sorts like it.
local function sortable(bound, default_sequence)
  local ms, sequence = string.match(bound == '+' and LAST_ID or bound, '(%d+)-?(%d*)')
  ms = ms or '0'
  sequence = (sequence or '') == '' and default_sequence or sequence
  return string.rep('0', 20 - #ms) .. ms .. string.rep('0', 20 - #sequence) .. sequence
end

-- Returns the first or the last known large message in a range. Only `start` may be exclusive.
local function known_large_in(start, stop, wants_last)
  if not next(known_large) then
    return nil
  end
  local lowest, highest = sortable(start, '0'), sortable(stop, '18446744073709551615')
  local is_exclusive = string.sub(start, 1, 1) == '('
  local best, best_position
  for id in pairs(known_large) do
    local position = sortable(id)
    local is_from_start = position > lowest or (position == lowest and not is_exclusive)
    if is_from_start and position <= highest and (not best or (position > best_position) == wants_last) then
      best, best_position = id, position
    end
  end
  return best and { best, {}, is_known_large = true }
end

-- Like XRANGE, but a known large message is not read and has no fields. Also returns the bytes.
local function read_range(key, start, stop, count)
  local messages, bytes = {}, 0
  while start and #messages < count do
    local large = known_large_in(start, stop, false)
    local batch = {}
    if not large or large[1] ~= start then
      batch = redis.call('XRANGE', key, start, large and '(' .. large[1] or stop, 'COUNT', count - #messages)
    end
    if large and #messages + #batch < count and confirm_large(key, large[1]) then
      batch[#batch + 1] = large
    end
    for _, message in ipairs(batch) do
      messages[#messages + 1] = message
      bytes = bytes + record_if_large(message)
    end
    start = large and after(large[1])
  end
  return messages, bytes
end

-- Returns the number of messages after an ID, 1 if that is a lower bound, the oldest ID, the last
-- ID counted (for a lower bound) and roughly the bytes read. `stop` and `limit` are optional.
local function count_after(key, id, stop, limit)
  stop = stop or '+'
  limit = limit or MAX_COUNT
  local start = after(id)
  local counted = 0
  local bytes = 0
  local oldest = ''
  local batch_size = 1
  while start do
    local messages, batch_bytes = read_range(key, start, stop, batch_size)
    if counted == 0 and #messages > 0 then
      oldest = messages[1][1]
    end
    counted = counted + #messages
    if #messages < batch_size then
      return counted, 0, oldest, nil, bytes
    end
    bytes = bytes + batch_bytes
    if counted >= limit or bytes >= MAX_COUNT_BYTES then
      return counted, 1, oldest, messages[#messages][1], bytes
    end
    start = after(messages[#messages][1])
    batch_size = math.min(batch_size * 2, MAX_MESSAGES_PER_READ, limit - counted)
  end
  return counted, 0, oldest, nil, bytes
end

-- Returns a group's oldest pending message that still exists, and true. After skipping `max_runs`
-- runs of dangling entries, returns a message that is not newer than that one, and false.
local function oldest_pending(key, group, max_runs)
  local message
  for _ = 0, max_runs do
    local entry = redis.call('XPENDING', key, group, message and message[1] or '-', '+', 1)[1]
    message = entry and read_range(key, entry[1], '+', 1)[1]
    if not message or message[1] == entry[1] then
      return message, message ~= nil
    end
  end
  return message, false
end

-- Counts a group's pending messages from `start`, skipping dangling entries. Stops at the count
-- limit, the command budget or the end (`complete`). The result's `start` is where to resume.
local function walk_pending(key, group, start, limit)
  local walk = { pending = 0, oldest = '', complete = false, start = start, spent = 0 }
  local batch_size = 1
  while walk.pending < MAX_COUNT and walk.spent < limit do
    local entries = redis.call('XPENDING', key, group, walk.start, '+', batch_size)
    walk.spent = walk.spent + 1
    if #entries == 0 then
      walk.complete = true
      return walk
    end
    local skipped = false
    for _, entry in ipairs(entries) do
      local id = entry[1]
      local messages = read_range(key, id, '+', 1)
      walk.spent = walk.spent + 1
      if #messages == 0 then
        walk.complete = true
        return walk
      end
      if messages[1][1] ~= id then
        walk.start = messages[1][1]
        skipped = true
        break
      end
      if walk.pending == 0 then
        walk.oldest = id
      end
      walk.pending = walk.pending + 1
      local next_start = after(id)
      if not next_start then
        walk.complete = true
        return walk
      end
      walk.start = next_start
    end
    batch_size = skipped and 1 or math.min(batch_size * 2, MAX_COUNT)
  end
  return walk
end

-- Finds the consumer groups that block a drain. The `coordinated` groups must exist, `cursors`
-- holds each group's resume position, and `budget` limits the commands spent on pending entries.
--
-- Returns `rows`, the total of `dangling` entries, and `undecided`: the group-cursor pairs to
-- resume from if the budget ran out before a blocker was found. Each row is:
-- { group, reason, undelivered, is lower bound, pending, is upper bound, dangling, oldest ID }
local function find_blockers(key, coordinated, cursors, budget)
  -- The result must be exact, so a message that only likely exists is not enough to block.
  for id, state in pairs(known_large) do
    if state == 'likely' then
      known_large[id] = 'doubtful'
    end
  end
  local rows = {}
  local next_cursors = {}
  local total_dangling = 0
  local blocked = false
  local inconclusive = false
  local exists = {}
  for _, info in ipairs(consumer_groups(key)) do
    local group = to_table(info)
    exists[group.name] = true
    local undelivered, is_lower_bound, oldest = count_after(key, group['last-delivered-id'])
    local pending = 0
    local is_upper_bound = 0
    local reason
    local dangling = 0
    if undelivered > 0 then
      reason = 'UNDELIVERED'
    end
    if group.pending > 0 then
      local limit = reason and math.min(budget, COUNT_ONLY_BUDGET) or budget
      local walk = walk_pending(key, group.name, cursors[group.name] or '-', limit)
      budget = budget - walk.spent
      next_cursors[#next_cursors + 1] = group.name
      next_cursors[#next_cursors + 1] = walk.start
      if walk.pending > 0 and not reason then
        reason, oldest = 'PENDING', walk.oldest
      end
      if walk.complete then
        pending, dangling = walk.pending, group.pending - walk.pending
      else
        pending, is_upper_bound = group.pending, 1
        reason = reason or 'PENDING_UNDECIDED'
      end
    end
    total_dangling = total_dangling + dangling
    if reason then
      rows[#rows + 1] =
        { group.name, reason, undelivered, is_lower_bound, pending, is_upper_bound, dangling, oldest }
      inconclusive = inconclusive or reason == 'PENDING_UNDECIDED'
      blocked = blocked or reason ~= 'PENDING_UNDECIDED'
    end
  end
  for _, name in ipairs(coordinated) do
    if not exists[name] then
      -- Once created, the group will read from the start.
      local undelivered, is_lower_bound, oldest = count_after(key, '0-0')
      rows[#rows + 1] = { name, 'GROUP_MISSING', undelivered, is_lower_bound, 0, 0, 0, oldest }
      blocked = true
    end
  end
  return { rows = rows, dangling = total_dangling, undecided = inconclusive and not blocked and next_cursors }
end

-- Returns { 'absent' }, { 'wrong_type', type }, { 'drained', dangling }, { 'blocked', rows } or
-- { 'undecided', rows, cursors }.
local function check_drained(key, coordinated, cursors, budget)
  local kind = redis.call('TYPE', key).ok
  if kind ~= 'none' and kind ~= 'stream' then
    return { 'wrong_type', kind }
  end
  -- A no-op write. It fails on a replica or an isolated master, whose data may be stale.
  redis.call('XACK', key, '', '0-0')
  if kind == 'none' then
    return { 'absent' }
  end
  local found = find_blockers(key, coordinated, cursors, budget)
  if found.undecided then
    return { 'undecided', found.rows, found.undecided }
  end
  if #found.rows > 0 then
    return { 'blocked', found.rows }
  end
  return { 'drained', found.dangling }
end

-- ARGV: 1 number of coordinated groups, then their names, then group-cursor pairs
local function parse_drain_args()
  local coordinated, cursors = {}, {}
  local last = 1 + tonumber(ARGV[1])
  for i = 2, last do
    coordinated[#coordinated + 1] = ARGV[i]
  end
  for i = last + 1, #ARGV, 2 do
    cursors[ARGV[i]] = ARGV[i + 1]
  end
  return coordinated, cursors
end
