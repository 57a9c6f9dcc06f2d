-- Deletes a shard's stream if it is drained. The deadline prevents a delayed call from deleting a
-- recreated stream.
-- KEYS: 1 shard stream
-- ARGV: see parse_drain_args, without cursors; the last is the deadline in ms of server time
local not_after = tonumber(table.remove(ARGV))
local time = redis.call('TIME')
if time[1] * 1000 + math.floor(time[2] / 1000) > not_after then
  return { 'too_late' }
end
local coordinated = coordinated_and_starts()
local proof = prove(KEYS[1], coordinated, {}, WALKED_AT_ONCE)
if proof[1] == 'proven' then
  -- DEL would block while freeing a large stream.
  redis.call('UNLINK', KEYS[1])
end
return proof
