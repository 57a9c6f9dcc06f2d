-- Returns the names of a stream's consumer groups, or none for any other key.
-- KEYS: 1 stream
local names = {}
if redis.call('TYPE', KEYS[1]).ok == 'stream' then
  for i, info in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
    names[i] = to_table(info).name
  end
end
return names
