-- Appends a numbered batch at most once (protocol: "Idempotent publishing"). The complete script is
-- raise_fence.lua, then publish.lua as the body of `local function append()`, then this file.
-- KEYS: those of publish.lua, then the producer's receipt for the shard
-- ARGV: those of publish.lua, then the action, the batch number and the receipt's lifetime in ms
-- Only `append` takes the keys and arguments of publish.lua. The actions are:
--   create  creates or renews the receipt
--   append  appends the batch
--   cancel  ensures that the batch is never appended, unless it already was
-- Returns the reply of the first call with this number: that of publish.lua, or the status EMPTY after
-- `create` and `cancel`. With these statuses, this call wrote nothing but an earlier one may have:
--   NO_RECEIPT  the receipt does not exist
--   NO_REPLY    the receipt has a higher number, or the first call ended with an error
-- An error reply means that this call wrote no message.

local receipt = table.remove(KEYS)
local lifetime = table.remove(ARGV)
local number = table.remove(ARGV)
local action = table.remove(ARGV)

-- A receipt is a number and a space, followed by the reply in MessagePack.
local stored = redis.call('GET', receipt)
-- The empty capture `()` returns its position in the string, which is where the reply starts.
local latest, reply_offset = string.match(stored or '', '^(%d+) ()')
if not latest then
  if action ~= 'create' then
    return { 'NO_RECEIPT', {}, {} }
  end
elseif latest == number and reply_offset <= #stored then
  -- A `WAIT` after this call covers the first one only if this call writes. Unlike SET, PEXPIRE works
  -- when Redis is full, but a user who does not wait for replicas may lack it.
  if redis.pcall('PEXPIRE', receipt, lifetime) ~= 1 then
    redis.pcall('SET', receipt, stored, 'PX', lifetime)
  end
  return cmsgpack.unpack(string.sub(stored, reply_offset))
elseif tonumber(latest) >= tonumber(number) then
  return { 'NO_REPLY', {}, {} }
end

-- A missing permission or a full Redis must fail here, before any message is written.
redis.call('SET', receipt, number .. ' ', 'PX', lifetime)
local reply = action == 'append' and append() or { 'EMPTY', {}, {} }
if reply.err then
  reply = { 'ERROR', {}, { reply.err } }
end
redis.pcall('SET', receipt, number .. ' ' .. cmsgpack.pack(reply), 'PX', lifetime)
return reply
