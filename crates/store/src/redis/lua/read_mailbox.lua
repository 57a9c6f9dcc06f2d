-- Reads the fields of a mailbox that can have keys and errors. Follows key_list.lua.
-- KEYS: 1 the group's mailbox
-- ARGV: 1 the size limit of a report, 2 that of the requests
-- Returns { name, value } for each field that is not empty. A value that is too large is '?'.
local mailbox = KEYS[1]
local fields = {}
if redis.call('TYPE', mailbox).ok ~= 'hash' then
  return fields
end
for i, name in ipairs({ 'report', 'requests' }) do
  local value = redis.call('HGET', mailbox, name)
  if value and value ~= '' then
    fields[#fields + 1] = { name, #value <= tonumber(ARGV[i]) and value or '?' }
  end
end
local pages = read_pages(mailbox)
for i = 1, #pages, 2 do
  fields[#fields + 1] = { 'keys:' .. pages[i], pages[i + 1] }
end
return fields
