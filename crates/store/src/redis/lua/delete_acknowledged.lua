-- Deletes messages from the middle of a shard. Follows retention.lua.
-- Argument: their IDs in ascending order, separated by spaces
-- Returns the number deleted. Returns nil and deletes none if the deadline has passed, or if one of them
-- is unread, pending or too new, as it can be after a seek or in a new group.
local ids = split_ids(argument)
local stop = delivered_end()
if is_late or not stop or not is_within(ids[#ids], stop) then
  return with_cache(false)
end
local is_pending = find_pending(ids)
for _, id in ipairs(ids) do
  if is_pending[id] then
    return with_cache(false)
  end
end

local deleted = redis.call('XDEL', key, unpack(ids))
record_removal(string.match(ids[#ids], '%d+') + 1)
for _, id in ipairs(ids) do
  if known_large[id] then
    found_large[id] = false
  end
end
return with_cache(deleted)
