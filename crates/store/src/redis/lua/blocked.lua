-- Reads a group's report and all pages of its key list (protocol: "Key list"). Follows key_list.lua.
-- KEYS: 1 the group's mailbox
-- ARGV: 1 the size limit of a report
-- Returns { report, { page number, page, ... } }. A report that is missing or too large is ''.
local mailbox = KEYS[1]
if redis.call('TYPE', mailbox).ok ~= 'hash' then
  return { '', {} }
end
local report = redis.call('HGET', mailbox, 'report')
return { report and #report <= tonumber(ARGV[1]) and report or '', read_pages(mailbox) }
