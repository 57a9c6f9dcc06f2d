-- The drain check, prepended to the scripts that inspect shards (protocol: "Resharding").
--
-- It writes nothing and does a bounded amount of work. The pending list and the stream are
-- intersected by seeking alternately in each, so a long run of acknowledged messages or of dangling
-- entries (pending entries whose message was deleted) costs one step.

-- Counting of undelivered and pending messages stops here.
local COUNTED = 100
-- XRANGE returns payloads, so counting also stops at this size.
local COUNTED_BYTES = 262144
-- Commands (about 8 µs each) that one script call may spend on pending entries.
local WALKED = 2000
local WALKED_AT_ONCE = 10000
-- The budget when the shard is known to be blocked and only the counts are needed.
local WALKED_FOR_FIGURES = 500
-- Redis rejects an exclusive range that starts at this ID.
local LAST_ID = '18446744073709551615-18446744073709551615'

-- Returns the exclusive range start for an ID, or nil.
local function behind(id)
  if id == LAST_ID then
    return nil
  end
  return '(' .. id
end

-- Converts a flat list of names and values to a table.
local function named(pairs_of)
  local fields = {}
  for at = 1, #pairs_of, 2 do
    fields[pairs_of[at]] = pairs_of[at + 1]
  end
  return fields
end

-- Returns the number of messages after an ID, 1 if that is a lower bound, and the oldest ID.
local function records_behind(key, id)
  local start, counted, bytes, oldest = behind(id), 0, 0, ''
  local ask = 1
  while start do
    local records = redis.call('XRANGE', key, start, '+', 'COUNT', ask)
    if counted == 0 and #records > 0 then
      oldest = records[1][1]
    end
    counted = counted + #records
    if #records < ask then
      return counted, 0, oldest
    end
    for _, record in ipairs(records) do
      for _, text in ipairs(record[2]) do
        bytes = bytes + #text
      end
    end
    if counted >= COUNTED or bytes >= COUNTED_BYTES then
      return counted, 1, oldest
    end
    start = behind(records[#records][1])
    ask = math.min(ask * 2, COUNTED - counted)
  end
  return counted, 0, oldest
end

-- Counts a group's pending messages from `start`, skipping dangling entries. Stops at the count
-- limit, the command budget or the end (`complete`). The result's `start` is where to resume.
local function walk_pending(key, group, start, commands)
  local walk = { real = 0, oldest = '', complete = false, start = start, spent = 0 }
  local ask = 1
  while walk.real < COUNTED and walk.spent < commands do
    local entries = redis.call('XPENDING', key, group, walk.start, '+', ask)
    walk.spent = walk.spent + 1
    if #entries == 0 then
      walk.complete = true
      return walk
    end
    local leapt = false
    for _, entry in ipairs(entries) do
      local id = entry[1]
      local records = redis.call('XRANGE', key, id, '+', 'COUNT', 1)
      walk.spent = walk.spent + 1
      if #records == 0 then
        walk.complete = true
        return walk
      end
      if records[1][1] ~= id then
        walk.start = records[1][1]
        leapt = true
        break
      end
      if walk.real == 0 then
        walk.oldest = id
      end
      walk.real = walk.real + 1
      local start_behind = behind(id)
      if not start_behind then
        walk.complete = true
        return walk
      end
      walk.start = start_behind
    end
    ask = leapt and 1 or math.min(ask * 2, COUNTED)
  end
  return walk
end

-- Finds the consumer groups that block a drain. The `coordinated` groups must exist, `cursors`
-- holds each group's resume position, and `budget` limits the commands spent on pending entries.
--
-- Returns `rows`, the total of `dangling` entries, and `undecided`: the group-cursor pairs to
-- resume from if the budget ran out before a blocker was found. Each row is:
-- { group, reason, undelivered, is lower bound, pending, is upper bound, dangling, oldest ID }
local function judge(key, coordinated, starts, left)
  local rows, go_on, all_ghosts = {}, {}, 0
  local decided, open = false, false
  local exists = {}
  for _, info in ipairs(redis.call('XINFO', 'GROUPS', key)) do
    local group = named(info)
    exists[group.name] = true
    local undelivered, at_least, oldest = records_behind(key, group['last-delivered-id'])
    local real, at_most, reason = 0, 0, nil
    local ghosts = 0
    if undelivered > 0 then
      reason = 'UNDELIVERED'
    end
    if group.pending > 0 then
      local commands = reason and math.min(left, WALKED_FOR_FIGURES) or left
      local walk = walk_pending(key, group.name, starts[group.name] or '-', commands)
      left = left - walk.spent
      go_on[#go_on + 1] = group.name
      go_on[#go_on + 1] = walk.start
      if walk.real > 0 and not reason then
        reason, oldest = 'PENDING', walk.oldest
      end
      if walk.complete then
        real, ghosts = walk.real, group.pending - walk.real
      else
        real, at_most = group.pending, 1
        reason = reason or 'PENDING_UNDECIDED'
      end
    end
    all_ghosts = all_ghosts + ghosts
    if reason then
      rows[#rows + 1] = { group.name, reason, undelivered, at_least, real, at_most, ghosts, oldest }
      open = open or reason == 'PENDING_UNDECIDED'
      decided = decided or reason ~= 'PENDING_UNDECIDED'
    end
  end
  for _, name in ipairs(coordinated) do
    if not exists[name] then
      -- Once created, the group will read from the start.
      local undelivered, at_least, oldest = records_behind(key, '0-0')
      rows[#rows + 1] = { name, 'GROUP_MISSING', undelivered, at_least, 0, 0, 0, oldest }
      decided = true
    end
  end
  return { rows = rows, ghosts = all_ghosts, undecided = open and not decided and go_on }
end

-- Returns { 'absent' }, { 'wrong_type', type }, { 'drained', dangling }, { 'blocked', rows } or {
-- 'undecided', rows, cursors }.
local function prove(key, coordinated, starts, left)
  local kind = redis.call('TYPE', key).ok
  if kind ~= 'none' and kind ~= 'stream' then
    return { 'wrong_type', kind }
  end
  -- A no-op write. It fails on a replica or an isolated master, whose data may be stale.
  redis.call('XACK', key, '', '0-0')
  if kind == 'none' then
    return { 'absent' }
  end
  local found = judge(key, coordinated, starts, left)
  if found.undecided then
    return { 'undecided', found.rows, found.undecided }
  end
  if #found.rows > 0 then
    return { 'waits', found.rows }
  end
  return { 'proven', found.ghosts }
end

-- ARGV: 1 number of coordinated groups, then their names, then group-cursor pairs
local function coordinated_and_starts()
  local coordinated, starts = {}, {}
  local last = 1 + tonumber(ARGV[1])
  for at = 2, last do
    coordinated[#coordinated + 1] = ARGV[at]
  end
  for at = last + 1, #ARGV, 2 do
    starts[ARGV[at]] = ARGV[at + 1]
  end
  return coordinated, starts
end
