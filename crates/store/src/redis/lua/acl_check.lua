-- Checks commands against the user's ACL without running them.
-- ARGV: for each command, its length followed by its name and arguments
-- Returns the zero-based positions of the denied commands, or nil before Redis 7.
if not redis.acl_check_cmd then
  return false
end
local denied = {}
local i, position = 1, 0
while i <= #ARGV do
  local last = i + tonumber(ARGV[i])
  if not redis.acl_check_cmd(unpack(ARGV, i + 1, last)) then
    denied[#denied + 1] = position
  end
  i, position = last + 1, position + 1
end
return denied
