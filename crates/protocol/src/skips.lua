-- The list of skipped messages in a shard's fence (protocol: "Skip").

local MAX_SKIPS = 100
local MAX_SKIPS_BYTES = 8400

-- Parses the field `skip:<group>`, which may be missing. Returns the `id=deadLetterId` entries whose
-- message is still pending, and a table from each of their IDs to its position.
local function pending_skips(shard, group, field)
  local skips, positions = {}, {}
  local text = type(field) == 'string' and string.sub(field, 1, MAX_SKIPS_BYTES) or ''
  for skip, id in string.gmatch(text, '((%d+%-%d+)=%d+%-%d+)') do
    if #skips < MAX_SKIPS and redis.pcall('XPENDING', shard, group, id, id, 1)[1] then
      skips[#skips + 1] = skip
      positions[id] = #skips
    end
  end
  return skips, positions
end
