-- Removes the expired records in the step's arguments, and returns the fields of the others. The list
-- of their keys is left empty, because the owner has it already. Follows retained.lua and owner.lua.

return as_owner(function()
  remove_expired(STEP_ARGUMENTS)
  return { read_json(RECORDS), read_json(ENDED_KEYS), '' }
end)
