-- Names the owner, and returns the three fields of the retained keys. Follows retained.lua and owner.lua.

return as_owner(function()
  allow_writes_when_full()
  return { read_json(RECORDS), read_json(ENDED_KEYS), read_json(ALL_KEYS) }
end)
