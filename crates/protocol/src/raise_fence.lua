-- Raises the fence of a shard to a layout, whose three numbers are decimal strings. Writes nothing
-- if the shard does not exist.
-- Returns { epoch, shard count, previous shard count } if the fence is newer, otherwise nil and
-- whether the shard is marked as full (protocol: "Full shards").
local function raise_fence(shard, fence, epoch, count, previous)
  local stored = redis.call('HMGET', fence, 'epoch', 'shardCount', 'previousShardCount', 'maxShardCount',
    'fullAt')
  local is_full = stored[5] ~= false
  if stored[1] == epoch then
    return nil, is_full
  end
  if (tonumber(stored[1]) or 0) > tonumber(epoch) then
    -- Any client can write these fields, and no valid number is this long.
    local function shortened(value)
      return value and string.sub(value, 1, 32)
    end
    return { shortened(stored[1]), shortened(stored[2]), shortened(stored[3]) }
  end
  if redis.call('TYPE', shard).ok == 'stream' then
    local max = math.max(tonumber(stored[4]) or 0, tonumber(count), tonumber(previous))
    redis.call('HSET', fence, 'epoch', epoch, 'shardCount', count, 'previousShardCount', previous,
      'maxShardCount', max)
  end
  return nil, is_full
end
