-- Reads what a shard has on one key (protocol: "Key status"). It writes nothing and copies no payload.
-- Follows key_list.lua and requests.lua.
-- ARGV: 2 the size limit of a report, 3 the field of the key's page
-- Returns { report, page, the pending IDs on that page, the newest pending ID or nil, the open requests
-- to skip a backlog }. A report that is missing or too large is ''.
local report = mailbox_field('report')
if #report > tonumber(ARGV[2]) then
  report = ''
end
local page = mailbox_field(ARGV[3])
if #page > MAX_PAGE_BYTES then
  page = '?'
end

-- The coordinator parses the page. Here, every string in it that looks like an ID is checked.
local pending = {}
for id in string.gmatch(page, '"(%d+%-%d+)"') do
  if has_pending(id, id) then
    pending[#pending + 1] = id
  end
end
local newest_pending = cursor and page ~= '' and redis.call('XPENDING', shard, group)[3]

local backlog_requests = {}
for request in string.gmatch(stored_requests(), '[^ ]+') do
  if (string.find(request, '^skip:') or string.find(request, '^discard:')) and is_open(request) then
    backlog_requests[#backlog_requests + 1] = request
  end
end
return { report, page, pending, newest_pending, table.concat(backlog_requests, ' ') }
