-- Reads new messages in steps, until they reach a size. XREADGROUP itself limits only their number.
--
-- KEYS: the shard.
-- ARGV: the consumer group, the consumer's name, the most messages, the messages per step, and the bytes
-- after which no step follows.
--
-- Returns the entries, and 1 if the shard may have more.

local count, step, max_bytes = tonumber(ARGV[3]), tonumber(ARGV[4]), tonumber(ARGV[5])

local entries, length, bytes = {}, 0, 0
repeat
  local wanted = math.min(step, count - length)
  local reply = redis.pcall('XREADGROUP', 'GROUP', ARGV[1], ARGV[2], 'COUNT', wanted, 'STREAMS', KEYS[1], '>')
  if reply and reply.err then
    return reply
  end
  local page = reply and reply[1][2] or {}
  for position = 1, #page do
    local fields = page[position][2]
    for index = 1, #fields do
      bytes = bytes + #fields[index]
    end
    entries[length + position] = page[position]
  end
  length = length + #page
  if #page < wanted then
    return { entries, 0 }
  end
until length == count or bytes >= max_bytes
return { entries, 1 }
