-- Finds out whether the user may run some commands, without changing anything.
-- KEYS: the keys of the commands
-- ARGV: for each command, a count followed by that many words
-- Returns OK, DENIED or UNKNOWN for each command.

local function status(...)
  if redis.acl_check_cmd then
    local is_known, is_allowed = pcall(redis.acl_check_cmd, ...)
    return not is_known and 'UNKNOWN' or is_allowed and 'OK' or 'DENIED'
  end
  -- Redis 6.2 has to run the command. Its arguments are such that it has no effect.
  local reply = redis.pcall(...)
  local message = type(reply) == 'table' and reply.err or ''
  if string.find(message, 'Unknown Redis command', 1, true) then
    return 'UNKNOWN'
  end
  return string.find(message, 'The user executing the script', 1, true) and 'DENIED' or 'OK'
end

local statuses = {}
local at = 1
while at <= #ARGV do
  local last = at + tonumber(ARGV[at])
  statuses[#statuses + 1] = status(unpack(ARGV, at + 1, last))
  at = last + 1
end
return statuses
