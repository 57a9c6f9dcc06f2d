-- Removes the messages below an ID, after `MINID ~` has removed the whole nodes.
-- KEYS: 1 shard stream
-- ARGV: 1 the lowest time to keep, in ms

-- Redis 7 added this constant.
if redis.REDIS_VERSION then
  return redis.call('XTRIM', KEYS[1], 'MINID', ARGV[1])
end
-- On Redis 6.2, an exact MINID removes newer messages too if a node spans more than 24 days.
local old = ARGV[1] == '0' and {} or redis.call('XRANGE', KEYS[1], '-', '(' .. ARGV[1] .. '-0', 'COUNT', 10000)
return redis.call('XTRIM', KEYS[1], 'MAXLEN', redis.call('XLEN', KEYS[1]) - #old)
