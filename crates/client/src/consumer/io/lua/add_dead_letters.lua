-- Adds all of some dead letters to the stream KEYS[1], or none of them.
--
-- ARGV: '1' to write although Redis is at `maxmemory`, or else '0'. Then, for each dead letter, the
-- number of its names and values, followed by those.

if ARGV[1] == '1' then
  -- The empty XACK counts as a write, after which Redis lets a script write.
  redis.pcall('XACK', KEYS[1], '', '0-0')
end
local position = 2
while position <= #ARGV do
  local last = position + tonumber(ARGV[position])
  -- Only the first write of a script can fail for lack of memory.
  local reply = redis.pcall('XADD', KEYS[1], '*', unpack(ARGV, position + 1, last))
  if type(reply) == 'table' then
    return reply
  end
  position = last + 1
end
return 1
