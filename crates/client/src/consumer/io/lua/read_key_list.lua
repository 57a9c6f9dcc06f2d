-- Returns the number and the JSON of each page of the group's key list. Follows key_list.lua.
--
-- KEYS: the group's mailbox.

return read_pages(KEYS[1])
