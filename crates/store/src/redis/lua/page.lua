-- Reads one page of a stream, one entry at a time: the size of an entry is unknown until it is read.
-- Follows shorten.lua.
-- KEYS: 1 stream
-- ARGV: 1 XRANGE or XREVRANGE, 2 first ID, 3 last ID, 4 maximum entries, 5 maximum bytes, 6 the size
-- above which an entry is shortened to a page
-- Returns { type, 1 if more entries follow, entries }. Each entry is { ID, fields, omitted bytes }.

local max_entries, max_bytes = tonumber(ARGV[4]), tonumber(ARGV[5])

local function size_of(fields)
  local bytes = 0
  for _, text in ipairs(fields) do
    bytes = bytes + #text + TEXT_OVERHEAD
  end
  return bytes
end

local kind = redis.call('TYPE', KEYS[1]).ok
local entries = {}
local bytes = 0
local start = ARGV[2]
while kind == 'stream' do
  local entry = redis.call(ARGV[1], KEYS[1], start, ARGV[3], 'COUNT', 1)[1]
  if not entry then
    break
  end
  local id = entry[1]
  local fields = entry[2]
  local omitted = false
  bytes = bytes + size_of(fields)
  if #entries >= max_entries or (#entries > 0 and bytes > max_bytes) then
    return { kind, 1, entries }
  end
  if bytes > tonumber(ARGV[6]) then
    fields, omitted = shorten(fields, max_bytes)
  end
  entries[#entries + 1] = { id, fields, omitted }
  -- Redis rejects an exclusive range that starts at the highest possible ID.
  if id == ARGV[3] then
    break
  end
  start = '(' .. id
end
return { kind, 0, entries }
