-- Describes a shard's stream and its consumer groups. Unknown values are nil.
-- KEYS: 1 shard stream
-- ARGV: 1 group whose undelivered messages to count, 2 '1' to include drain blockers
-- Returns { 'absent' }, { 'wrong_type', type } or { 'stream', length, first ID, last ID, last
-- generated ID, entries added, memory, groups, blockers }. Each group is:
-- { name, consumers, pending, cursor, lag, entries read, undelivered, is lower bound }
local kind = redis.call('TYPE', KEYS[1]).ok
if kind == 'none' then
  return { 'absent' }
end
if kind ~= 'stream' then
  return { 'wrong_type', kind }
end

local function id_of(entry)
  return entry and entry[1]
end

local stream = to_table(redis.call('XINFO', 'STREAM', KEYS[1]))
local groups = {}
for _, info in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
  local group = to_table(info)
  local undelivered, is_lower_bound = false, 0
  if group.name == ARGV[1] then
    undelivered, is_lower_bound = count_after(KEYS[1], group['last-delivered-id'])
  end
  groups[#groups + 1] = { group.name, group.consumers, group.pending, group['last-delivered-id'],
    group.lag or false, group['entries-read'] or false, undelivered, is_lower_bound }
end
local blockers = {}
if ARGV[2] == '1' then
  blockers = find_blockers(KEYS[1], { ARGV[1] }, {}, RESUMABLE_BUDGET).rows
end
-- Optional: the command may be unsupported or denied.
local memory = redis.pcall('MEMORY', 'USAGE', KEYS[1])
if type(memory) ~= 'number' then
  memory = false
end
return { 'stream', stream.length, id_of(stream['first-entry']), id_of(stream['last-entry']),
  stream['last-generated-id'], stream['entries-added'] or false, memory, groups, blockers }
