-- Removes the expired records in the step's arguments, and returns the JSON of the others in an
-- array. Follows retained.lua and owner.lua.

return as_owner(function()
  return { poll_records(KEYS[1], KEYS[2], ARGV[1], STEP_ARGUMENTS) }
end)
