-- Returns the number and the JSON of each page of the group's key list. Follows key_list.lua.
--
-- KEYS: the shard and its fence.
-- ARGV: the consumer group.

local function get(field)
  return redis.call('HGET', KEYS[2], field)
end

return read_pages(get, ARGV[1])
