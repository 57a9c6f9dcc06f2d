-- Adds a record to those of earlier owners. The step's arguments are its ID, its JSON and that of its
-- keys. Follows retained.lua and owner.lua.

return as_owner(function()
  require_group()
  local id = ARGV[STEP_ARGUMENTS]
  for offset, field in ipairs({ RECORDS, ALL_KEYS }) do
    local entries = read_entries(field)
    entries[id] = cjson.decode(ARGV[STEP_ARGUMENTS + offset])
    write_entries(field, entries)
  end
end)
