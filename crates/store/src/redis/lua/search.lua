-- Examines some entries of a stream, and returns those with a partition key.
-- It writes nothing. Follows shorten.lua.
-- KEYS: 1 shard or dead-letter stream
-- ARGV: 1 XRANGE or XREVRANGE, 2 first ID, 3 last ID, 4 entries to examine, 5 bytes to examine,
-- 6 the size above which an entry is shortened, 7 the partition key, 8 '1' if that is only its start,
-- then the fields that can have the key, of which an entry's first counts
-- Returns { entries examined, those of them that have the first field, the last ID among them or nil,
-- 1 if more may follow, entries }. Each entry is { ID, fields, omitted bytes }.

-- Reading entries one at a time would be several times slower than XRANGE. Their size is unknown until
-- they are read, so batches start small, and grow only while the entries are small.
local MAX_BATCH_SIZE = 16
local FIRST_FIELD = 9

local max_entries, max_bytes, page_bytes = tonumber(ARGV[4]), tonumber(ARGV[5]), tonumber(ARGV[6])
local wanted_key, is_prefix = ARGV[7], ARGV[8] == '1'
local rank_of_field = {}
for i = #ARGV, FIRST_FIELD, -1 do
  rank_of_field[ARGV[i]] = i
end
if redis.call('TYPE', KEYS[1]).ok ~= 'stream' then
  return { 0, 0, false, 0, {} }
end

local found = {}
local examined = 0
local with_first_field = 0
local bytes = 0
local batch_size = 1
local start = ARGV[2]
local last_id = false
while true do
  local batch = redis.call(ARGV[1], KEYS[1], start, ARGV[3], 'COUNT', batch_size)
  local largest = 0
  for i = 1, #batch do
    local id, fields = batch[i][1], batch[i][2]
    local size = #fields * TEXT_OVERHEAD
    -- If a field is repeated, its last value counts, as it does for consumers.
    local key, key_rank = nil, #ARGV
    for j = 1, #fields, 2 do
      local name, value = fields[j], fields[j + 1]
      size = size + #name + #value
      local rank = rank_of_field[name]
      if rank and rank <= key_rank then
        key, key_rank = value, rank
      end
    end
    if key and key_rank == FIRST_FIELD then
      with_first_field = with_first_field + 1
    end
    if key and is_prefix then
      key = string.sub(key, 1, #wanted_key)
    end
    if key == wanted_key then
      local omitted = false
      if size > page_bytes then
        fields, omitted = shorten(fields, page_bytes)
      end
      found[#found + 1] = { id, fields, omitted }
    end
    examined = examined + 1
    bytes = bytes + size
    last_id = id
    -- Redis rejects an exclusive range that starts at the highest possible ID.
    if id == ARGV[3] then
      return { examined, with_first_field, last_id, 0, found }
    end
    if examined >= max_entries or bytes >= max_bytes then
      return { examined, with_first_field, last_id, 1, found }
    end
    if size > largest then
      largest = size
    end
  end
  if #batch < batch_size then
    return { examined, with_first_field, last_id, 0, found }
  end
  start = '(' .. last_id
  batch_size = math.min(batch_size * 2, MAX_BATCH_SIZE, math.ceil((max_bytes - bytes) / largest))
end
