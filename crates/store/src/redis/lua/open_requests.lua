-- Returns the requests of a shard that have not ended, separated by spaces. It writes nothing.
-- Follows requests.lua.
local open = {}
for request in string.gmatch(stored_requests(), '[^ ]+') do
  if is_open(request) then
    open[#open + 1] = request
  end
end
return table.concat(open, ' ')
