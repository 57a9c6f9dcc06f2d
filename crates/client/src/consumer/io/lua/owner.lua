-- The check that precedes every step of a shard's owner (protocol: "Fenced acknowledgements").
--
-- KEYS: the shard and its fence.
-- ARGV: the consumer group, the owner's field, the expected value, this owner's name, its confirmed
-- count and the new count. The step's own arguments follow, from STEP_ARGUMENTS on.

local STEP_ARGUMENTS = 7

-- An XACK, even an empty one, counts as a write, after which Redis lets a script write at `maxmemory`.
local function allow_writes_when_full()
  redis.pcall('XACK', KEYS[1], ARGV[1], '0-0')
end

-- Runs `step` and returns its reply, if the fence has kept this owner's confirmed count or has the
-- expected value. Otherwise it returns the field's value, so a step must not reply with a string.
local function as_owner(step)
  local value = redis.pcall('HGET', KEYS[2], ARGV[2]) or ''
  if type(value) == 'table' then
    return redis.error_reply((value.err:gsub('^WRONGTYPE', 'NOFENCE')))
  end
  local count = tonumber(value:match('^' .. ARGV[4] .. ':(%d+)$')) or -1
  if count < tonumber(ARGV[5]) then
    if value ~= ARGV[3] then
      return value
    end
    -- This fails unless the group exists, so no fence outlives its shard.
    redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', 1)
    allow_writes_when_full()
  end
  local reply = step() or 1
  -- This runs even if it changes nothing, because WAIT covers a repeated script only if it writes.
  redis.call('HSET', KEYS[2], ARGV[2], count > tonumber(ARGV[6]) and value or ARGV[4] .. ':' .. ARGV[6])
  return reply
end
