-- Creates a group's metadata key and keeps the mutex.
-- KEYS: 1 metadata, 2 mutex, 3 history, 4 tombstone
-- ARGV: 1 token, 2 mutex TTL in ms, 3 history entry or '', 4 '1' if a tombstone is expected, 5-10
-- its identifying fields, then field-value pairs
local FIRST_FIELD = 11

-- Anything but a plain decimal counts as 0. Must match `parse_decimal` in fields.rs.
local function normalize_counter(text)
  if text and #text <= 19 and (text == '0' or string.find(text, '^[1-9]%d*$')) then
    return text
  end
  return '0'
end

local function tombstone_mismatch()
  if redis.call('TYPE', KEYS[4]).ok ~= 'hash' then
    return ARGV[4] == '1'
  end
  if ARGV[4] ~= '1' then
    return true
  end
  local stored = redis.call('HMGET', KEYS[4], 'streamPrefix', 'consumerGroup', 'groupEpoch', 'metadataVersion',
    'storeRevision', 'liveRevision')
  if (stored[1] or '') ~= ARGV[5] or (stored[2] or '') ~= ARGV[6] then
    return true
  end
  for i = 3, 6 do
    if normalize_counter(stored[i]) ~= ARGV[4 + i] then
      return true
    end
  end
  return false
end

local holder, wrong_type = mutex_holder(KEYS[2])
if wrong_type then
  return { 'mutex_type', wrong_type }
end
if holder and holder ~= ARGV[1] then
  return { 'conflict', 'mutex_lost' }
end
local conflict
local kind = redis.call('TYPE', KEYS[1]).ok
if kind == 'hash' then
  conflict = 'exists'
elseif kind ~= 'none' then
  conflict = 'wrong_type'
elseif tombstone_mismatch() then
  conflict = 'tombstone_mismatch'
end
if conflict then
  if holder then
    redis.pcall('DEL', KEYS[2])
  end
  return { 'conflict', conflict }
end

set_mutex(redis.call, KEYS[2], ARGV[1], ARGV[2])
-- Taking the mutex was the first write, so it must be undone if HSET fails.
local failure
call_in_chunks(function(...)
  if not failure then
    local reply = redis.pcall(...)
    if is_error(reply) then
      failure = reply
    end
  end
end, 'HSET', KEYS[1], FIRST_FIELD, #ARGV)
if failure then
  redis.pcall('DEL', KEYS[2])
  return failure
end
remove_tombstone(KEYS[4])
return { 'applied', 0, append_history(KEYS[3], ARGV[3]) }
