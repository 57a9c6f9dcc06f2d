-- Deletes messages that no consumer can have, as if they had never been added (protocol: "Erasure").
-- Follows groups.lua and drain.lua.
-- KEYS: 1 shard or dead-letter stream, 2 a shard's fence
-- ARGV: 1 the IDs in ascending order, separated by spaces. Then, for each group whose pending entries may be
-- removed, its name and the value that its owner's field must have
-- Returns { group, its owner's field, pending IDs } for each group that keeps some of the messages.

local key, fence = KEYS[1], KEYS[2]
if redis.call('TYPE', key).ok ~= 'stream' then
  return {}
end
-- A no-op write, so that the script also runs at maxmemory. See allow_oom in common.lua.
redis.call('XACK', key, '', '0-0')

local ids = {}
for id in string.gmatch(ARGV[1], '%S+') do
  ids[#ids + 1] = id
end
local free_with_owner = {}
for i = 2, #ARGV, 2 do
  free_with_owner[ARGV[i]] = ARGV[i + 1]
end

local function is_above(one, other)
  return sortable(one) > sortable(other)
end

local function pending_in(group)
  local pending = {}
  if redis.call('XPENDING', key, group, ids[1], ids[#ids], 1)[1] then
    for _, id in ipairs(ids) do
      pending[#pending + 1] = redis.call('XPENDING', key, group, id, id, 1)[1] and id
    end
  end
  return pending
end

local groups, holders, is_kept = {}, {}, {}
for i, info in ipairs(consumer_groups(key)) do
  groups[i] = to_table(info)
  local name = groups[i].name
  local pending = pending_in(name)
  if #pending > 0 then
    local owner = fence and redis.call('HGET', fence, 'owner:' .. name) or ''
    if free_with_owner[name] == owner then
      redis.call('XACK', key, name, unpack(pending))
    else
      holders[#holders + 1] = { name, owner, pending }
      for _, id in ipairs(pending) do
        is_kept[id] = true
      end
    end
  end
end

local before = to_table(redis.call('XINFO', 'STREAM', key))
local deleted = {}
for _, id in ipairs(ids) do
  if not is_kept[id] and redis.call('XDEL', key, id) == 1 then
    deleted[#deleted + 1] = id
  end
end
if #deleted == 0 then
  return holders
end

-- Redis counts deleted messages as added and missing, which is how a loss by trimming is detected. Redis 6.2
-- has no such counters, and the command is optional. It ignores a highest deleted ID of 0-0.
local max_deleted = before['max-deleted-entry-id']
local are_uncounted = max_deleted
  and redis.pcall('XSETID', key, before['last-generated-id'],
    'ENTRIESADDED', string.format('%.0f', before['entries-added'] - #deleted),
    'MAXDELETEDID', max_deleted == '0-0' and '0-1' or max_deleted).ok ~= nil

-- Moves a group's cursor past the deleted messages that were next in line, and corrects its counter.
local function adjust(group)
  local cursor, read = group['last-delivered-id'], group['entries-read']
  local next_message = is_above(deleted[#deleted], cursor)
    and redis.call('XRANGE', key, after(cursor), '+', 'COUNT', 1)[1]
  local new_cursor, delivered, passed = cursor, 0, 0
  for _, id in ipairs(deleted) do
    if not is_above(id, cursor) then
      delivered = delivered + 1
    elseif not next_message or is_above(next_message[1], id) then
      new_cursor, passed = id, passed + 1
    end
  end
  if read then
    local new_read = are_uncounted and math.max(read - delivered, 0) or read + passed
    redis.call('XGROUP', 'SETID', key, group.name, new_cursor, 'ENTRIESREAD', string.format('%.0f', new_read))
  elseif passed > 0 then
    redis.call('XGROUP', 'SETID', key, group.name, new_cursor)
  end
end

for _, group in ipairs(groups) do
  adjust(group)
end
return holders
