-- Runs one request of the scan for held keys (protocol: "Held keys"). It writes nothing.
-- KEYS: 1 shard stream
-- ARGV: 1 group, 2 the request, then its arguments:
--   PENDING after limit   lists the group's pending messages, up to its last delivered ID
--   MESSAGES after limit  lists the shard's messages
--   ACKNOWLEDGED id...    finds the IDs that are delivered and no longer pending
-- Returns { last delivered ID, queues, ID to resume after or nil, acknowledged IDs }. A queue has the
-- messages with one stamp and key: { IDs, stamp or nil, key or nil }. IDs are separated by spaces,
-- which is several times cheaper to send and parse than an array.

-- A page ends after this many bytes. Messages are read one at a time, because their size is unknown.
local MAX_PAGE_BYTES = 1048576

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

-- Returns the next ID after `id` and its message. A pending entry has none if it was deleted.
local function next_entry(id)
  local start = after(id)
  if start and request == 'MESSAGES' then
    local message = redis.call('XRANGE', shard, start, '+', 'COUNT', 1)[1]
    return message and message[1], message
  end
  local entry = start and cursor and redis.call('XPENDING', shard, group, start, cursor, 1)[1]
  if entry then
    return entry[1], redis.call('XRANGE', shard, entry[1], entry[1])[1]
  end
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
local position = ARGV[3]
for _ = 1, tonumber(ARGV[4]) do
  local message
  position, message = next_entry(position)
  if not position then
    break
  end
  if message then
    local summary, size = summarize(message)
    add_to_queue(unpack(summary))
    bytes = bytes + size
  end
  if bytes >= MAX_PAGE_BYTES then
    break
  end
end
for _, queue in ipairs(queues) do
  queue[1] = table.concat(queue[1], ' ')
end
return { cursor or '0-0', queues, position or false, '' }
