-- Names the owner, and returns the JSON of the retained keys in an array. Follows owner.lua.

return as_owner(function()
  allow_writes_when_full()
  return { redis.call('HGET', KEYS[2], 'retained:' .. ARGV[1]) }
end)
