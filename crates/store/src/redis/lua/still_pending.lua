-- Returns those of some messages that are pending in any consumer group. Follows retention.lua.
-- Argument: their IDs in ascending order, separated by spaces
local ids = split_ids(argument)
local is_pending = find_pending(ids)
local pending = {}
for _, id in ipairs(ids) do
  if is_pending[id] then
    pending[#pending + 1] = id
  end
end
return with_cache(pending)
