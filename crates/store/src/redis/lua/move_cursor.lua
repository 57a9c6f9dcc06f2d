-- Sets a consumer group's cursor and removes some of its pending entries. The deadline prevents a
-- delayed call from moving the cursor after the shard was granted again.
-- KEYS: 1 shard stream, 2 the group's mailbox
-- ARGV: 1 group, 2 deadline in ms of server time, 3 cursor, 4 entries read or '', 5 highest pending
-- ID to remove
-- Returns 'too_late', 'more' if pending entries may remain, or 'moved'.
local BATCH_SIZE = 1000
local key, group = KEYS[1], ARGV[1]
local time = redis.call('TIME')
if time[1] * 1000 + math.floor(time[2] / 1000) > tonumber(ARGV[2]) then
  return 'too_late'
end
-- A no-op write, so that the script also runs at maxmemory. See allow_oom in common.lua.
redis.call('XACK', key, '', '0-0')
-- Every call sets the cursor first, so that removing a pending entry never loses a message.
if ARGV[4] == '' then
  redis.call('XGROUP', 'SETID', key, group, ARGV[3])
else
  redis.call('XGROUP', 'SETID', key, group, ARGV[3], 'ENTRIESREAD', ARGV[4])
end
local ids = {}
for i, entry in ipairs(redis.call('XPENDING', key, group, '-', ARGV[5], BATCH_SIZE)) do
  ids[i] = entry[1]
end
if #ids > 0 then
  redis.call('XACK', key, group, unpack(ids))
end
-- A request to skip would drop the messages when they are replayed. A damaged mailbox has no requests.
if redis.call('TYPE', KEYS[2]).ok == 'hash' then
  redis.call('HDEL', KEYS[2], 'requests')
end
return #ids == BATCH_SIZE and 'more' or 'moved'
