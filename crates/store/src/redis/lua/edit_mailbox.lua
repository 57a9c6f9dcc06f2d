-- Replaces those fields of a mailbox that have not changed since they were read. Follows common.lua.
-- KEYS: 1 the group's mailbox
-- ARGV: the name, the expected value and the new value of each field
-- Returns 1 if it has replaced all of them.
local mailbox = KEYS[1]
allow_oom(mailbox)
local has_replaced_all = 1
for i = 1, #ARGV, 3 do
  if redis.call('HGET', mailbox, ARGV[i]) == ARGV[i + 1] then
    redis.call('HSET', mailbox, ARGV[i], ARGV[i + 2])
  else
    has_replaced_all = 0
  end
end
return has_replaced_all
