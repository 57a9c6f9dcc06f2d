-- Runs the XACK or XACKDEL in the step's arguments. Follows owner.lua.

return as_owner(function()
  redis.call(unpack(ARGV, STEP_ARGUMENTS))
end)
