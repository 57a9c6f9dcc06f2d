-- Lists a shard's consumer groups. Fails if the list is too large to send to the coordinator.
local function consumer_groups(key)
  local MAX_BYTES, GROUP_OVERHEAD = 1048576, 64
  local groups, bytes = redis.call('XINFO', 'GROUPS', key), 0
  for _, info in ipairs(groups) do
    local name = info[2]
    bytes = bytes + #name + GROUP_OVERHEAD
  end
  if bytes > MAX_BYTES then
    error('too many consumer groups, or too long a name, on ' .. key, 0)
  end
  return groups
end
