-- Runs one request of the scan for held keys (protocol: "Held keys"). It writes nothing.
-- KEYS: 1 shard stream
-- ARGV: 1 group, 2 the request, then its arguments:
--   PENDING after limit   lists the group's pending messages, up to its last delivered ID
--   MESSAGES after limit  lists the shard's messages
--   ACKNOWLEDGED id...    finds the IDs that are delivered and no longer pending
-- Returns { last delivered ID, queues, ID to resume after or nil, acknowledged IDs }. A queue has the
-- messages with one stamp and key: { IDs, stamp or nil, key or nil }. IDs are separated by spaces,
-- which is several times cheaper to send and parse than an array.

-- A page ends after this many bytes.
local MAX_PAGE_BYTES = 1048576
-- Reading neighbors together takes half of the time. The reads stay small, because a message's size is
-- unknown until it has been copied.
local MAX_MESSAGES_PER_READ = 8

local shard, group, request = KEYS[1], ARGV[1], ARGV[2]
if redis.call('TYPE', shard).ok ~= 'stream' then
  return { '0-0', {}, false, '' }
end
local cursor = last_delivered(shard, group)

-- Compares two decimal numbers, which can be too large for Lua's.
local function is_number_above(one, other)
  return #one > #other or (#one == #other and one > other)
end

local function is_delivered(id)
  local time, sequence = string.match(id, '(%d+)-(%d+)')
  local cursor_time, cursor_sequence = string.match(cursor, '(%d+)-(%d+)')
  if time == cursor_time then
    return not is_number_above(sequence, cursor_sequence)
  end
  return is_number_above(cursor_time, time)
end

if request == 'ACKNOWLEDGED' then
  local acknowledged = {}
  for i = 3, #ARGV do
    local id = ARGV[i]
    if cursor and is_delivered(id) and not redis.call('XPENDING', shard, group, id, id, 1)[1] then
      acknowledged[#acknowledged + 1] = id
    end
  end
  return { cursor or '0-0', {}, false, table.concat(acknowledged, ' ') }
end

local queues = {}
-- By stamp and then by key. `false` stands for a missing field.
local queue_index = {}

local function add_to_queue(id, stamp, key)
  queue_index[stamp] = queue_index[stamp] or {}
  local queue = queue_index[stamp][key]
  if not queue then
    queue = { {}, stamp, key }
    queue_index[stamp][key] = queue
    table.insert(queues, queue)
  end
  table.insert(queue[1], id)
end

local bytes = 0

local function add_message(message)
  local summary, size = summarize(message)
  add_to_queue(unpack(summary))
  bytes = bytes + size
end

-- Returns the size of the next read after `listed` messages. It grows with their number, and fits into the
-- page if the next messages are like them.
local function read_size(listed)
  local fitting = math.floor((MAX_PAGE_BYTES - bytes) * listed / math.max(bytes, 1))
  return math.max(1, math.min(listed, fitting, MAX_MESSAGES_PER_READ))
end

-- Lists the shard's messages after `position`. Returns the ID to resume after, or nil at the end.
local function list_messages(position, limit)
  local listed = 0
  while listed < limit and bytes < MAX_PAGE_BYTES do
    local count = math.min(read_size(listed), limit - listed)
    local start = after(position)
    local messages = start and redis.call('XRANGE', shard, start, '+', 'COUNT', count) or {}
    for _, message in ipairs(messages) do
      add_message(message)
      position = message[1]
    end
    if #messages < count then
      return nil
    end
    listed = listed + count
  end
  return position
end

-- Like `list_messages`, for the group's pending messages.
local function list_pending(position, limit)
  local start = after(position)
  local entries = start and cursor and redis.call('XPENDING', shard, group, start, cursor, limit) or {}
  local listed = 0
  local are_neighbors = true
  while listed < #entries and bytes < MAX_PAGE_BYTES do
    local first = listed + 1
    local last = math.min(listed + (are_neighbors and read_size(listed) or 1), #entries)
    local count = last - listed
    for _, message in ipairs(redis.call('XRANGE', shard, entries[first][1], entries[last][1], 'COUNT', count)) do
      if message[1] == entries[listed + 1][1] then
        add_message(message)
        listed = listed + 1
      else
        -- Further large reads would only copy more messages that are not pending.
        are_neighbors = false
      end
    end
    -- The first entry has no message if that was deleted.
    listed = math.max(listed, first)
  end
  local has_more = listed == limit or bytes >= MAX_PAGE_BYTES
  return has_more and entries[listed][1] or nil
end

local list = request == 'MESSAGES' and list_messages or list_pending
local position = list(ARGV[3], tonumber(ARGV[4]))
for _, queue in ipairs(queues) do
  queue[1] = table.concat(queue[1], ' ')
end
return { cursor or '0-0', queues, position or false, '' }
