-- Writes group metadata if the token holds the mutex and the version matches, then unlocks.
-- KEYS: 1 metadata, 2 mutex, 3 history, 4 tombstone
-- ARGV: 1 token, 2-4 expected version, 5 history entry or '', 6 count N, then N items of
-- field-value pairs to set, then fields to remove
local FIRST_FIELD = 7
local holder, wrong_type = mutex_holder(KEYS[2])
if wrong_type then
  return { 'mutex_type', wrong_type }
end
if holder ~= ARGV[1] then
  return { 'conflict', 'mutex_lost' }
end
local conflict = find_conflict(KEYS[1], ARGV[2], ARGV[3], ARGV[4])
if conflict then
  redis.pcall('DEL', KEYS[2])
  return { 'conflict', conflict }
end

local last_set = FIRST_FIELD + tonumber(ARGV[6]) - 1
allow_oom(KEYS[1])
call_in_chunks(redis.call, 'HSET', KEYS[1], FIRST_FIELD, last_set)
-- These may fail safely: loading ignores leftover fields, and the next lock reports the TTL.
call_in_chunks(redis.pcall, 'HDEL', KEYS[1], last_set + 1, #ARGV)
local persisted = redis.pcall('PERSIST', KEYS[1]) == 1 and 1 or 0
-- A stale tombstone, left by a restore, would make a later metadata loss look like a deletion.
remove_tombstone(KEYS[4])
local history_error = append_history(KEYS[3], ARGV[5])
redis.pcall('DEL', KEYS[2])
return { 'applied', persisted, history_error }
