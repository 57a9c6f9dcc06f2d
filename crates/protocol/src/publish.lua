-- Appends a batch of messages to a shard (protocol: "Key order across resizes"). The complete script
-- is raise_fence.lua followed by this file. Without messages, it only raises the shard fence.
-- KEYS: 1 shard stream, 2 its fence, optionally 3 the marker of an outbox (protocol: "Outbox markers")
-- ARGV: 1 epoch, 2 shard count, 3 previous shard count. Then, for each message, a count followed by
-- that many arguments for `XADD key NOMKSTREAM`, such as `3 * field value`. The script adds
-- `rsc-epoch`. With a marker, the last two arguments are the shard's mark and the batch's number.
-- Returns { status, IDs of the messages written, details }. The remaining messages were not written:
--   OK         there are none
--   FENCED     the fence is newer; details are its epoch, shard count and previous shard count
--   FULL       the coordinator has marked the shard as full
--   BAD_FENCE  the shard fence is not a hash
--   NO_STREAM  the shard does not exist; details are the type of its fence, 'hash' or 'none'
--   MARKER     the marker is below the mark, or not below the number; details are the marker
--   ERROR      details are the error of the first remaining message
-- An error reply means that no message was written.

-- Lua cannot unpack more than about 8,000 values.
local MAX_ARGUMENTS = 7900

local shard = KEYS[1]
local fence = KEYS[2]
local marker = KEYS[3]
local marker_number = marker and table.remove(ARGV)
local mark = marker and table.remove(ARGV)
local epoch = ARGV[1]
local kind = redis.call('TYPE', fence).ok
if kind ~= 'hash' and kind ~= 'none' then
  return { 'BAD_FENCE', {}, {} }
end
local newer, is_full = raise_fence(shard, fence, epoch, ARGV[2], ARGV[3])
if newer then
  return { 'FENCED', {}, newer }
end
local has_messages = #ARGV > 3
if is_full and has_messages and redis.call('TYPE', shard).ok == 'stream' then
  return { 'FULL', {}, {} }
end
if marker then
  -- A marker must not appear in a Redis that lacks the shard, because a copy of both may follow.
  if redis.call('TYPE', shard).ok == 'none' then
    return { 'NO_STREAM', {}, { kind } }
  end
  local current = redis.call('GET', marker) or '0'
  if not string.match(current, '^%d+$') then
    return { 'ERROR', {}, { 'ERR key ' .. marker .. ' does not hold a number' } }
  elseif tonumber(current) < tonumber(mark) or tonumber(current) >= tonumber(marker_number) then
    return { 'MARKER', {}, { current } }
  end
  redis.call('SET', marker, marker_number)
end

-- Locals spare each message ten table lookups.
local arguments = ARGV
local try = redis.pcall
local ids = {}
-- The position in ARGV of the next message's count.
local at = 4
local total = #arguments
while at <= total do
  local count = tonumber(arguments[at])
  if not count or count < 3 or count > MAX_ARGUMENTS or at + count > total then
    return { 'ERROR', ids, { 'ERR invalid argument count' } }
  end
  -- The stamp temporarily replaces the next two arguments, which avoids copying the message.
  local last = at + count
  local first, second = arguments[last + 1], arguments[last + 2]
  arguments[last + 1], arguments[last + 2] = 'rsc-epoch', epoch
  local id = try('XADD', shard, 'NOMKSTREAM', unpack(arguments, at + 1, last + 2))
  arguments[last + 1], arguments[last + 2] = first, second
  if not id then
    return { 'NO_STREAM', ids, { kind } }
  elseif type(id) == 'table' then
    -- Clients need an error reply such as READONLY to notice a failover.
    if #ids == 0 then
      return id
    end
    return { 'ERROR', ids, { id.err } }
  end
  ids[#ids + 1] = id
  at = last + 1
end
return { 'OK', ids, {} }
