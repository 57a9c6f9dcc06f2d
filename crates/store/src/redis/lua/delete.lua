-- Deletes a group's metadata and history, writes a tombstone and unlocks.
-- KEYS: 1 metadata, 2 mutex, 3 history, 4 tombstone
-- ARGV: 1 token, 2 '1' to check the version, 3-5 expected version, then the tombstone's
-- field-value pairs
local FIRST_FIELD = 6
local holder, wrong_type = mutex_holder(KEYS[2])
if wrong_type then
  return { 'mutex_type', wrong_type }
end
if holder ~= ARGV[1] then
  return { 'conflict', 'mutex_lost' }
end
if ARGV[2] == '1' then
  local conflict = find_conflict(KEYS[1], ARGV[3], ARGV[4], ARGV[5])
  if conflict then
    redis.pcall('DEL', KEYS[2])
    return { 'conflict', conflict }
  end
end

-- A key of another type may belong to another application, so abort without changes.
for key, kind in pairs({ [KEYS[3]] = 'stream', [KEYS[4]] = 'hash' }) do
  local found = redis.call('TYPE', key).ok
  if found ~= 'none' and found ~= kind then
    return { 'wrong_key_type', key, found, key == KEYS[3] and 'history' or 'tombstone' }
  end
end

-- Write the tombstone first. A stray one is harmless, but without one a recreated group would reuse
-- epochs. Starting with DEL exempts the script from OOM rejection.
local function roll_back(reply)
  redis.pcall('DEL', KEYS[4])
  return reply
end
redis.call('DEL', KEYS[4])
local written = redis.pcall('HSET', KEYS[4], unpack(ARGV, FIRST_FIELD))
if is_error(written) then
  return roll_back(written)
end
local deleted = redis.pcall('DEL', KEYS[1], KEYS[3])
if is_error(deleted) then
  return roll_back(deleted)
end
redis.pcall('DEL', KEYS[2])
return { 'applied', 0, '' }
