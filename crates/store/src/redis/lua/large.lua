-- Carries the IDs of a shard's large messages from one call to the next, so that each is copied at
-- most once (protocol: "Lag and message flow"). Follows drain.lua.
--
-- The script's last argument is the note from the previous call, or ''. The script ends with
-- `return with_cache(reply)`. A note is "peak margin ID...": its IDs count as existing until the
-- shard's size falls by more than the margin below its peak, which suggests that one was removed.

local MAX_KNOWN_LARGE = 32
-- MEMORY USAGE adds up this many nodes of the stream, and extrapolates the rest.
local MEMORY_SAMPLES = 1000

local memory_bytes
-- Returns the shard's memory use, or false: the command is optional.
local function shard_memory()
  if memory_bytes == nil then
    local usage = redis.pcall('MEMORY', 'USAGE', KEYS[1], 'SAMPLES', MEMORY_SAMPLES)
    memory_bytes = type(usage) == 'number' and usage
  end
  return memory_bytes
end

-- Returns the shard's memory use, or else its length.
local function shard_size()
  if redis.call('TYPE', KEYS[1]).ok ~= 'stream' then
    return 0
  end
  return shard_memory() or stream_length(KEYS[1])
end

skips_known_large = true
local noted_ids = {}
local noted_peak, noted_margin, noted_list = string.match(table.remove(ARGV), '^(%d+) (%d+) (.*)$')
if noted_peak and shard_size() >= noted_peak - noted_margin then
  for id in string.gmatch(noted_list, '%S+') do
    noted_ids[#noted_ids + 1] = id
    known_large[id] = true
  end
else
  noted_peak, noted_margin = 0, math.huge
end

local function with_cache(reply)
  local margin = tonumber(noted_margin)
  for id, bytes in pairs(found_large) do
    noted_ids[#noted_ids + 1] = id
    margin = math.min(margin, shard_memory() and math.floor(bytes / 2) or 0)
  end
  if #noted_ids == 0 then
    return { reply, '' }
  end
  local ids = table.concat(noted_ids, ' ', math.max(#noted_ids - MAX_KNOWN_LARGE + 1, 1))
  return { reply, string.format('%.0f %.0f %s', math.max(tonumber(noted_peak), shard_size()), margin, ids) }
end
