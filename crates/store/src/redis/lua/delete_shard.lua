-- Deletes a shard's stream if it is drained. The deadline prevents a delayed call from deleting a
-- recreated stream.
-- KEYS: 1 shard stream, then its fence and mailboxes, which are deleted with it
-- ARGV: see parse_drain_args, without cursors; then the deadline in ms of server time, and the
-- large-message cache
local not_after = tonumber(table.remove(ARGV))
if time_ms() > not_after then
  return with_cache({ 'too_late' })
end
local coordinated = parse_drain_args()
local status = check_drained(KEYS[1], coordinated, {}, ATOMIC_BUDGET)
if status[1] ~= 'drained' then
  return with_cache(status)
end
for _, key in ipairs(KEYS) do
  redis.call('UNLINK', key)
end
return { status, '' }
