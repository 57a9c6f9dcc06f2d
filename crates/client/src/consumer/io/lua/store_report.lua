-- Sets the fence's fields and values in the step's arguments. Follows owner.lua.
--
-- It also runs at `maxmemory`, where an operator needs the reports for a skip. It must therefore only
-- replace values of limited size.

return as_owner(function()
  allow_writes_when_full()
  redis.call('HSET', KEYS[2], unpack(ARGV, STEP_ARGUMENTS))
end)
