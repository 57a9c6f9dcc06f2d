-- Counts the pending entries of all groups up to an ID, without reading a message. Follows retention.lua.
-- Argument: the ID
-- Returns their number, or nil if too many entries follow the ID.
--
-- Redis knows only the total, so this counts the later entries, of which there are usually few.
local MAX_LATER = 2000

local start, later = after(argument), 0
for _, group in ipairs(groups) do
  if start and group.pending > 0 and later <= MAX_LATER then
    later = later + #redis.call('XPENDING', key, group.name, start, '+', MAX_LATER + 1 - later)
  end
end
return with_cache(later <= MAX_LATER and total_pending - later)
