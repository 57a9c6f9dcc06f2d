-- Adds the records in the step's JSON to those of earlier owners. Follows retained.lua and owner.lua.

return as_owner(function()
  local records = read_records(KEYS[1], KEYS[2], ARGV[1])
  for id, record in pairs(cjson.decode(ARGV[STEP_ARGUMENTS])) do
    records[id] = record
  end
  write_records(KEYS[2], ARGV[1], records)
end)
