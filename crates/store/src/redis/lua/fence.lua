-- Raises and reads a shard's fence, and finds a group's oldest unacknowledged message (protocol:
-- "Ordered streams").
-- KEYS: 1 shard stream, 2 its fence
-- ARGV: 1 group or '', then optionally the epoch, shard count and previous shard count to raise to,
-- then optionally a group with which to create a missing shard
-- Returns { 1 if the shard exists, the fence's fields, the message's { ID, stamp or '' } or {} }.

-- The search for the oldest pending message skips at most this many runs of dangling entries.
local MAX_DANGLING_RUNS = 2000

local shard, fence, group = KEYS[1], KEYS[2], ARGV[1]
if ARGV[5] and redis.call('TYPE', shard).ok == 'none' then
  redis.call('XGROUP', 'CREATE', shard, ARGV[5], '0', 'MKSTREAM')
end
if redis.call('TYPE', shard).ok ~= 'stream' then
  return { 0, redis.call('HGETALL', fence), {} }
end

local function first_message(start, stop)
  return redis.call('XRANGE', shard, start, stop, 'COUNT', 1)[1]
end

-- Whether the fence has no stored ID yet, and its layout includes the shard.
local function is_first_layout(fields)
  for field in pairs(fields) do
    if string.match(field, '^after:') then
      return false
    end
  end
  return tonumber(string.match(shard, '%d+$')) < (tonumber(fields.shardCount) or 0)
end

-- Stores the shard's last ID for the fence's epoch, and drops the epochs that have no messages left.
local function record_boundary()
  local fields = to_table(redis.call('HGETALL', fence))
  local name = 'after:' .. fields.epoch
  if fields[name] then
    return
  end
  local last = redis.call('XREVRANGE', shard, '+', '-', 'COUNT', 1)[1]
  if last and is_first_layout(fields) then
    -- Gives the earlier messages epoch 1. Those in removed shards keep epoch 0, and so come first.
    fields['after:1'] = '0-0'
    redis.call('HSET', fence, 'after:1', '0-0')
  end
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

if ARGV[2] then
  -- A no-op write. It fails on a replica, and lets the script write at maxmemory.
  redis.call('XACK', shard, '', '0-0')
  raise_fence(shard, fence, ARGV[2], ARGV[3], ARGV[4])
  record_boundary()
end

local oldest
if group ~= '' then
  -- A missing group would be recreated at ID 0.
  local cursor = '0-0'
  for _, info in ipairs(redis.call('XINFO', 'GROUPS', shard)) do
    local row = to_table(info)
    if row.name == group then
      cursor = row['last-delivered-id']
      oldest = oldest_pending(shard, group, MAX_DANGLING_RUNS)
    end
  end
  -- Later messages must not count: one without a stamp can have a lower epoch than the message that
  -- its consumer is waiting with, and would then hold back the watermark forever.
  if not oldest and after(cursor) then
    oldest = first_message(after(cursor), '+')
  end
end
local id_and_stamp = {}
if oldest then
  id_and_stamp = { oldest[1], to_table(oldest[2])['rsc-epoch'] or '' }
end
return { 1, redis.call('HGETALL', fence), id_and_stamp }
