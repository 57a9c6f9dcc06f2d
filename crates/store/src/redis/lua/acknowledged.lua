-- Finds the range of a shard in which retention may find acknowledged messages. The result is only
-- an estimate for a plan: the retention scripts decide what may be removed. Follows large.lua.
-- KEYS: 1 shard stream
-- Returns { ms of the first ID, ms that the last ID does not exceed, bytes of the first }, or nil.

local key = KEYS[1]
if redis.call('TYPE', key).ok ~= 'stream' then
  return with_cache(false)
end
local messages, bytes = read_range(key, '0-0', '+', 1)
if #messages == 0 then
  return with_cache(false)
end

local function milliseconds(id)
  return tonumber(string.match(id, '%d+'))
end

local first = messages[1][1]
local last_ms = time_ms()
for _, info in ipairs(redis.call('XINFO', 'GROUPS', key)) do
  local cursor = to_table(info)['last-delivered-id']
  if sortable(cursor) < sortable(first) then
    return with_cache(false)
  end
  last_ms = math.min(last_ms, milliseconds(cursor))
end
if milliseconds(first) > last_ms then
  return with_cache(false)
end
return with_cache({ milliseconds(first), last_ms, bytes })
