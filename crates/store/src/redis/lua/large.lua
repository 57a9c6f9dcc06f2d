-- The large-message cache. It carries the IDs of a shard's large messages from one call to the next,
-- so that they are rarely copied. Follows drain.lua.
--
-- The script's last argument is the cache from the previous call, or ''. The script ends with
-- `return with_cache(reply)`. The cache is "peak margin ENTRY...". It is dropped when
-- the shard's size falls by more than the margin below its peak, which suggests a removal. Each entry
-- is "ID:length:digest:key", with the shard's length and digest from when the message was last read,
-- and the message's `key_digest` if it has a key.

local MAX_KNOWN_LARGE = 32
-- MEMORY USAGE adds up this many nodes of the stream, and extrapolates the rest.
local MEMORY_SAMPLES = 1000

local cache = {}
cache.peak, cache.margin, cache.entries = string.match(table.remove(ARGV), '^(%d+) (%d+) (.*)$')

-- Returns a function that calls `read` only once. `read` must not return nil.
local function once(read)
  local value
  return function()
    if value == nil then
      value = read()
    end
    return value
  end
end

-- Returns the shard's memory use, or false: the command is optional.
local shard_memory = once(function()
  local usage = redis.pcall('MEMORY', 'USAGE', KEYS[1], 'SAMPLES', MEMORY_SAMPLES)
  return type(usage) == 'number' and usage
end)

local shard_length = once(function()
  return redis.call('XLEN', KEYS[1])
end)

-- Returns a hash of the shard's memory use and of its groups' cursors and lags. The cursors reveal
-- a deletion that a new message of the same size has made up for.
local shard_digest = once(function()
  local facts = { tostring(shard_memory()) }
  for _, info in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
    local group = to_table(info)
    facts[#facts + 1] = group['last-delivered-id'] .. '/' .. tostring(group.lag)
  end
  return redis.sha1hex(table.concat(facts, ' '))
end)

-- Returns the shard's memory use, or else its length.
local function shard_size()
  return shard_memory() or shard_length()
end

-- Returns the state in `known_large` of a message that was last read at this length and digest.
local function state_since(length, digest)
  if shard_length() < length then
    return 'doubtful'
  end
  local is_unchanged = shard_length() == length and shard_digest() == digest
  return is_unchanged and 'present' or 'likely'
end

skips_known_large = true
local cached_entries = {}
if cache.peak and redis.call('TYPE', KEYS[1]).ok == 'stream' and shard_size() >= cache.peak - cache.margin then
  for text, id, length, digest, message_key in string.gmatch(cache.entries, '(([%d-]+):(%d+):(%x+):(%x*))') do
    cached_entries[#cached_entries + 1] = { id = id, text = text }
    local state = state_since(tonumber(length), digest)
    known_large[id] = known_large[id] or state
    large_keys[id] = message_key ~= '' and message_key
  end
else
  cache = { peak = 0, margin = math.huge }
end

-- Returns the script's reply together with the cache for the next call.
local function with_cache(reply)
  if #cached_entries == 0 and not next(found_large) then
    return { reply, '' }
  end
  local length = shard_length()
  local margin = tonumber(cache.margin)
  local entries = {}
  for _, entry in ipairs(cached_entries) do
    if found_large[entry.id] == nil then
      entries[#entries + 1] = entry.text
    end
  end
  for id, bytes in pairs(found_large) do
    if bytes then
      entries[#entries + 1] = string.format('%s:%.0f:%s:%s', id, length, shard_digest(), large_keys[id] or '')
      margin = math.min(margin, shard_memory() and math.floor(bytes / 2) or 0)
    end
  end
  if #entries == 0 then
    return { reply, '' }
  end
  local peak = math.max(tonumber(cache.peak), shard_size())
  local newest = table.concat(entries, ' ', math.max(#entries - MAX_KNOWN_LARGE + 1, 1))
  return { reply, string.format('%.0f %.0f %s', peak, margin, newest) }
end
