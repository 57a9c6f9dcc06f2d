-- Reads a group's report and all pages of its key list (protocol: "Key list"). Follows key_list.lua.
-- KEYS: 1 a shard's fence
-- ARGV: 1 group, 2 the size limit of a report
-- Returns { report, { page number, page, ... } }. A report that is missing or too large is ''.
local fence, group = KEYS[1], ARGV[1]
if redis.call('TYPE', fence).ok ~= 'hash' then
  return { '', {} }
end

local function get(field)
  return redis.call('HMGET', fence, field)[1]
end

local report = get('report:' .. group)
return { report and #report <= tonumber(ARGV[2]) and report or '', read_pages(get, group) }
