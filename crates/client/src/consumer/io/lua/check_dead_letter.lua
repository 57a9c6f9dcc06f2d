-- Fails with SHARDFULL if a message's dead letter has to wait (protocol: "Full shards").
--
-- KEYS: the shard and its fence.
-- ARGV: the consumer group, and the message's ID.
--
-- A dead letter replaces its message once retention has trimmed that. While another group needs the
-- message, the copy takes more memory instead, and the copies of a whole backlog would fill Redis.

local shard, own_name, id = KEYS[1], ARGV[1], ARGV[2]

-- A damaged fence has no mark.
if type(redis.pcall('HGET', KEYS[2], 'fullAt')) ~= 'string' then
  return 1
end

local function sortable(entry_id)
  local ms, sequence = string.match(entry_id, '(%d+)-(%d+)')
  return string.rep('0', 20 - #ms) .. ms .. string.rep('0', 20 - #sequence) .. sequence
end

local function first_pending(name, from)
  local entry = redis.call('XPENDING', shard, name, from, '+', 1)[1]
  return entry and entry[1]
end

-- Two groups that fail the same message must not wait for each other, so the one that is further
-- behind goes first. Their names break a tie.
local function rank(name)
  return sortable(first_pending(name, '-') or id) .. name
end

local own_rank = rank(own_name)
for _, fields in ipairs(redis.call('XINFO', 'GROUPS', shard)) do
  local group = {}
  for index = 1, #fields, 2 do
    group[fields[index]] = fields[index + 1]
  end
  local is_unread = sortable(group['last-delivered-id']) < sortable(id)
  local is_other = group.name ~= own_name
  if is_other and (is_unread or (first_pending(group.name, id) == id and rank(group.name) < own_rank)) then
    return redis.error_reply('SHARDFULL the shard is full, and another group still needs the message')
  end
end
return 1
