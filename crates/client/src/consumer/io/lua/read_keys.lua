-- Reads what a consumer keeps of parked messages, without sending their payloads.
--
-- KEYS: the shard.
-- ARGV: the consumer group, the name of the key field or '', the bytes that a field needs beyond its
-- data, and the IDs in ascending order.
--
-- Returns three values for each of the first IDs: the message's size, key and epoch. The size is 0 for a
-- message that is deleted, has no key or is meant for another group.

local FIRST_ID = 4
-- Redis copies each payload into the script and serves no other client meanwhile, so the script ends
-- once it has read this many bytes.
local MAX_BYTES = 2097152
local MAX_ENTRIES_PER_READ = 16

local group, key_field, field_overhead = ARGV[1], ARGV[2], tonumber(ARGV[3])

-- Returns the size, key and epoch of an entry. Of fields with the same name, the last one counts.
local function describe(fields)
  local size, epoch, only_group = 0, '', group
  local key, field_key
  for index = 1, #fields, 2 do
    local name, value = fields[index], fields[index + 1]
    size = size + #name + #value + field_overhead
    if name == 'rsc-key' then
      key = value
    elseif name == 'rsc-epoch' then
      epoch = value
    elseif name == 'rsc-only-group' then
      only_group = value
    elseif name == key_field and key_field ~= '' then
      field_key = value
    end
  end
  return size, only_group == group and (key or field_key), epoch
end

local reply, position = {}, FIRST_ID

local function add(size, key, epoch)
  local last = (position - FIRST_ID) * 3
  reply[last + 1], reply[last + 2], reply[last + 3] = key and size or 0, key or '', epoch
  position = position + 1
end

-- Reading neighbors together takes half of the time. The reads grow until one finds other entries.
local bytes, count, max_count = 0, 1, MAX_ENTRIES_PER_READ
while position <= #ARGV and bytes < MAX_BYTES do
  local first = position
  for _, entry in ipairs(redis.call('XRANGE', KEYS[1], ARGV[first], ARGV[#ARGV], 'COUNT', count)) do
    local size, key, epoch = describe(entry[2])
    bytes = bytes + size
    if entry[1] == ARGV[position] then
      add(size, key, epoch)
    end
  end
  if position == first then
    add(0, nil, '')
  end
  if position - first < count then
    max_count = position - first
  end
  count = math.min(count * 2, max_count)
end
return reply
