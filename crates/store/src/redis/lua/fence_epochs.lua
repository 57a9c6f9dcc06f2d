-- Reads the epochs of shard fences (protocol: "Key order").
-- KEYS: shard fences
-- Returns the epoch of each, 0 if it has none, or nil if it cannot be read.

local MAX_DIGITS = 18

local rows = {}
for i, key in ipairs(KEYS) do
  local reply = redis.pcall('HMGET', key, 'epoch')
  local epoch = not reply.err and (reply[1] or '0')
  rows[i] = epoch and #epoch <= MAX_DIGITS and string.match(epoch, '^%d+$') or false
end
return rows
