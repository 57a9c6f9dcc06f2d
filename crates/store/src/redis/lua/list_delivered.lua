-- Lists some of the messages that are old enough for retention and that every consumer group has
-- read. It writes nothing. Follows retention.lua.
-- Argument: the ID after which to start
-- Returns { 1 if more may follow, messages }. Each message is { ID, the number of groups in which it
-- is pending, its `key_digest` or nil }.

local MAX_MESSAGES = 500
local MAX_BYTES = 1048576
-- Each message is looked up in the pending list of every group that has one.
local MAX_LOOKUPS = 2000

local stop = delivered_end()
local start = stop and after(argument)

-- A busy group's pending messages are mostly beyond the range, and must not make the page small.
local pending_lists = 0
for _, group in ipairs(groups) do
  if start and group.pending > 0 and not redis.call('XPENDING', key, group.name, start, stop, 1)[1] then
    group.pending = 0
  end
  pending_lists = pending_lists + math.min(group.pending, 1)
end
local max_messages = math.min(MAX_MESSAGES, math.ceil(MAX_LOOKUPS / math.max(pending_lists, 1)))

local messages, ids = {}, {}
local bytes = 0
local batch_size = 1
while start and #ids < max_messages and bytes < MAX_BYTES do
  local batch, batch_bytes = read_range(key, start, stop, batch_size)
  for _, message in ipairs(batch) do
    -- The large-message cache takes every end of a range as inclusive.
    if not message.is_known_large or is_within(message[1], stop) then
      messages[#messages + 1] = message
      ids[#ids + 1] = message[1]
    end
  end
  bytes = bytes + batch_bytes
  start = #batch == batch_size and after(batch[#batch][1])
  batch_size = math.min(batch_size * 2, MAX_MESSAGES_PER_READ)
end

local pending_in = find_pending(ids)
local rows = {}
for i, message in ipairs(messages) do
  rows[i] = { message[1], pending_in[message[1]] or 0, key_digest(message) }
end
return with_cache({ start and 1 or 0, rows })
