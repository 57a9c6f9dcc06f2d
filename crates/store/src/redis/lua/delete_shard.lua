-- Deletes a shard's stream if it is drained. The deadline prevents a delayed call from deleting a
-- recreated stream.
-- KEYS: 1 shard stream
-- ARGV: see parse_drain_args, without cursors; the last is the deadline in ms of server time
local not_after = tonumber(table.remove(ARGV))
local time = redis.call('TIME')
if time[1] * 1000 + math.floor(time[2] / 1000) > not_after then
  return { 'too_late' }
end
local coordinated = parse_drain_args()
local status = check_drained(KEYS[1], coordinated, {}, ATOMIC_BUDGET)
if status[1] == 'drained' then
  -- DEL blocks while freeing a large stream, so it is only the fallback.
  local unlinked = redis.pcall('UNLINK', KEYS[1])
  if is_error(unlinked) and is_error(redis.pcall('DEL', KEYS[1])) then
    return unlinked
  end
end
return status
