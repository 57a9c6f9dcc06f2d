-- Returns the number and the JSON of each page of the group's key list. Follows key_list.lua.
--
-- KEYS: the group's mailbox.

-- Pages are stored only together with a report.
if not redis.call('HGET', KEYS[1], 'report') then
  return {}
end
return read_pages(KEYS[1])
