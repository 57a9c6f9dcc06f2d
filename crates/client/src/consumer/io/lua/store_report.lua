-- Sets the fields and values in the step's arguments in the mailbox, which is the third key. Follows
-- owner.lua.
--
-- It also runs at `maxmemory`, where an operator needs the reports for a skip. It must therefore only
-- replace values of limited size.

return as_owner(function()
  allow_writes_when_full()
  redis.call('HSET', KEYS[3], unpack(ARGV, STEP_ARGUMENTS))
end)
