-- Deletes a group's metadata and history, writes a tombstone and unlocks.
-- KEYS: 1 metadata, 2 mutex, 3 history, 4 tombstone
-- ARGV: 1 token, 2 '1' to check the version, 3-5 expected version, 6 tombstone TTL in ms, then the
-- tombstone's field-value pairs, if any
local FIRST = 7
local holder, foreign = holder_of(KEYS[2])
if foreign then
  return { 'mutex_type', foreign }
end
if holder ~= ARGV[1] then
  return { 'conflict', 'mutex_lost' }
end
if ARGV[2] == '1' then
  local conflict = conflict_of(KEYS[1], ARGV[3], ARGV[4], ARGV[5])
  if conflict then
    redis.pcall('DEL', KEYS[2])
    return { 'conflict', conflict }
  end
end

-- A key of another type may belong to another application, so abort without changes.
for key, kind in pairs({ [KEYS[3]] = 'stream', [KEYS[4]] = 'hash' }) do
  local found = redis.call('TYPE', key).ok
  if found ~= 'none' and found ~= kind then
    return { 'foreign', key, found, key == KEYS[3] and 'history' or 'tombstone' }
  end
end

-- Write the tombstone first. A stray one is harmless, but without one a recreated group would reuse
-- epochs. Starting with DEL exempts the script from OOM rejection.
local function undone(reply)
  redis.pcall('DEL', KEYS[4])
  return reply
end
redis.call('DEL', KEYS[4])
if #ARGV >= FIRST then
  local written = redis.pcall('HSET', KEYS[4], unpack(ARGV, FIRST))
  if is_error(written) then
    return undone(written)
  end
  local expires = redis.pcall('PEXPIRE', KEYS[4], ARGV[6])
  if is_error(expires) then
    return undone(expires)
  end
end
local deleted = redis.pcall('DEL', KEYS[1], KEYS[3])
if is_error(deleted) then
  return undone(deleted)
end
redis.pcall('DEL', KEYS[2])
return { 'applied', 0, '' }
