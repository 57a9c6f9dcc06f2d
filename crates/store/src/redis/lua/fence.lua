-- Raises and reads a shard's fence, and finds a group's oldest unacknowledged message (protocol:
-- "Key order").
-- KEYS: 1 shard stream, 2 its fence
-- ARGV: 1 group or '', 2 the position from an earlier reply or '', then optionally the epoch, shard
-- count and previous shard count to raise to, then optionally a group with which to create a missing
-- shard
-- Returns { 1 if the shard exists, the fence's fields, the group's position or nil, the message's
-- { ID, stamp or nil, key or nil } or nil, its size in bytes }. The position names the group's oldest
-- message. If it equals ARGV[2], the message is left out, which avoids copying its payload.

-- The search for the oldest pending message skips at most this many runs of dangling entries.
local MAX_DANGLING_RUNS = 2000

local shard, fence, group = KEYS[1], KEYS[2], ARGV[1]

-- Returns the fence's names and values, without the large ones that are about blocked keys.
local function read_fence()
  local all, fields = redis.call('HGETALL', fence), {}
  for i = 1, #all, 2 do
    local kind = string.match(all[i], '^(%a+):')
    if kind ~= 'report' and kind ~= 'failures' and kind ~= 'skip' then
      table.insert(fields, all[i])
      table.insert(fields, all[i + 1])
    end
  end
  return fields
end

if ARGV[6] and redis.call('TYPE', shard).ok == 'none' then
  redis.call('XGROUP', 'CREATE', shard, ARGV[6], '0', 'MKSTREAM')
end
if redis.call('TYPE', shard).ok ~= 'stream' then
  return { 0, read_fence(), false, false, 0 }
end

local function first_message(start, stop)
  return redis.call('XRANGE', shard, start, stop, 'COUNT', 1)[1]
end

-- Stores the shard's last ID for the fence's epoch, and drops the epochs that have no messages left.
local function record_boundary()
  local fields = to_table(read_fence())
  local name = 'after:' .. fields.epoch
  if fields[name] then
    return
  end
  local last = redis.call('XREVRANGE', shard, '+', '-', 'COUNT', 1)[1]
  fields[name] = last and last[1] or '0-0'
  redis.call('HSET', fence, name, fields[name])
  local epochs = {}
  for field in pairs(fields) do
    epochs[#epochs + 1] = string.match(field, '^after:(%d+)$')
  end
  table.sort(epochs, function(one, other) return tonumber(one) < tonumber(other) end)
  for i = 2, #epochs do
    if first_message('-', fields['after:' .. epochs[i]]) then
      break
    end
    redis.call('HDEL', fence, 'after:' .. epochs[i - 1])
  end
end

if ARGV[3] then
  -- A no-op write. It fails on a replica, and lets the script write at maxmemory.
  redis.call('XACK', shard, '', '0-0')
  raise_fence(shard, fence, ARGV[3], ARGV[4], ARGV[5])
  record_boundary()
end

local fields = read_fence()
if group == '' then
  return { 1, fields, false, false, 0 }
end

local cursor = last_delivered(shard, group)
local first_pending = cursor and redis.call('XPENDING', shard, group, '-', '+', 1)[1]
-- A missing group would be recreated at ID 0.
cursor = cursor or '0-0'
local position = first_pending and 'pending ' .. first_pending[1] or 'after ' .. cursor
if position == ARGV[2] then
  return { 1, fields, position, false, 0 }
end

-- Later messages must not count: one without a stamp can have a lower epoch than the message that
-- its consumer is waiting with, and would then hold back the watermark forever.
local oldest = first_pending and oldest_pending(shard, group, MAX_DANGLING_RUNS)
if not oldest and after(cursor) then
  oldest = first_message(after(cursor), '+')
end
if not oldest then
  return { 1, fields, false, false, 0 }
end
if first_pending and first_pending[1] ~= oldest[1] then
  -- The first entry's message was deleted, so the oldest message can change while that entry stays.
  position = false
end
return { 1, fields, position, summarize(oldest) }
