-- Checks commands against the user's ACL without running them.
-- ARGV: for each command, its length followed by its name and arguments
-- Returns the zero-based positions of the denied commands, or nil before Redis 7.
if not redis.acl_check_cmd then
  return false
end
local refused = {}
local at, position = 1, 0
while at <= #ARGV do
  local last = at + tonumber(ARGV[at])
  if not redis.acl_check_cmd(unpack(ARGV, at + 1, last)) then
    refused[#refused + 1] = position
  end
  at, position = last + 1, position + 1
end
return refused
