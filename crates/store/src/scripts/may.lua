-- Tells which calls the user may not make, without making them.
-- ARGV: for each call how many words it has, then its words
-- positions of the calls that would be refused, from 0; or nothing where the server cannot tell (before Redis 7)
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
