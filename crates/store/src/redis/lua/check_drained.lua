-- Checks whether a shard is drained.
-- KEYS: 1 shard stream
-- ARGV: see parse_drain_args
local coordinated, starts = coordinated_and_starts()
return prove(KEYS[1], coordinated, starts, WALKED)
