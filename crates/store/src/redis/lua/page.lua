-- Reads one page of a stream. Follows shorten.lua.
-- KEYS: 1 stream
-- ARGV: 1 XRANGE or XREVRANGE, 2 first ID, 3 last ID, 4 maximum entries, 5 maximum bytes, 6 the size
-- above which an entry is shortened to a page
-- Returns { type, 1 if more entries follow, entries }. Each entry is { ID, fields, omitted bytes }.
--
-- The size of an entry is unknown until it is read, and can be 512 MiB. The script therefore reads at
-- most two at a time, so that it never copies more than a page and two entries.

local command, start, last_id = ARGV[1], ARGV[2], ARGV[3]
local max_entries, max_bytes, max_entry_bytes = tonumber(ARGV[4]), tonumber(ARGV[5]), tonumber(ARGV[6])
local stream = KEYS[1]
local call = redis.call

local kind = call('TYPE', stream).ok
local entries = {}
local count = 0
local bytes = 0
-- A string, because Redis would have to format a number for each call.
local batch_size = '1'
while kind == 'stream' do
  local batch = call(command, stream, start, last_id, 'COUNT', batch_size)
  if #batch == 0 then
    break
  end
  local id, size
  for i = 1, #batch do
    local fields = batch[i][2]
    id = batch[i][1]
    size = #fields * TEXT_OVERHEAD
    for j = 1, #fields do
      size = size + #fields[j]
    end
    bytes = bytes + size
    if count >= max_entries or (count > 0 and bytes > max_bytes) then
      return { kind, 1, entries }
    end
    local omitted = false
    if size > max_entry_bytes then
      fields, omitted = shorten(fields, max_bytes)
    end
    count = count + 1
    entries[count] = { id, fields, omitted }
  end
  -- Redis rejects an exclusive range that starts at the highest possible ID.
  if id == last_id then
    break
  end
  start = '(' .. id
  -- If the next entry is likely to end the page, the one after it is not needed.
  batch_size = count < max_entries and bytes + size <= max_bytes and '2' or '1'
end
return { kind, 0, entries }
