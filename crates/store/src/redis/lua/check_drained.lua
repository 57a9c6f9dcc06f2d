-- Checks whether a shard is drained.
-- KEYS: 1 shard stream
-- ARGV: see parse_drain_args, then the large-message cache
local coordinated, cursors = parse_drain_args()
return with_cache(check_drained(KEYS[1], coordinated, cursors, RESUMABLE_BUDGET))
