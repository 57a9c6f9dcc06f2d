-- Describes a shard's stream and its consumer groups. Unknown values are nil. Follows measure.lua.
-- KEYS: 1 shard stream, 2 its fence
-- ARGV: 1 group that must be measured, 2 '1' to include drain blockers
-- Returns { 'stream', length, first ID, last ID, last generated ID, entries added, memory, groups,
-- blockers, the time in ms from which it has every message }. Each group is:
-- { name, consumers, pending, cursor, entries read, unread, is lower bound }

-- Returns the ID of the last message, which must exist, without copying a known large one.
local function read_last_id()
  local large = known_large_in('-', '+', true)
  local start = large and after(large[1]) or '-'
  local message = redis.call('XREVRANGE', key, '+', start, 'COUNT', 1)[1] or large
  record_if_large(message)
  return message[1]
end

-- Returns a group's `entries-read`, or false if the server may have lost part of it. `unread` is the
-- exact number of its unread messages, or false.
local function entries_read(group, unread)
  local read = group['entries-read'] or false
  if keeps_entries_read or not read then
    return read
  end
  -- XDEL also makes the counter fall short of the messages ever added.
  local has_deletions = (stream['max-deleted-entry-id'] or '0-0') ~= '0-0'
  local counted = unread and read + unread
  return counted and (counted == added or (has_deletions and counted == length)) and read
end

-- Returns the time in ms before which messages are known to be missing, or false.
local function complete_from()
  local function milliseconds(id)
    return tonumber(string.match(id or '0', '%d+'))
  end
  local recorded = tonumber(retention_complete_from() or '')
  local deleted_ms = milliseconds(stream['max-deleted-entry-id'])
  -- What retention has not removed, another program has.
  if recorded then
    return math.max(recorded, math.min(deleted_ms, time_ms()) + 1)
  elseif not added or added <= length then
    return false
  end
  local first_ms = milliseconds(first_id or stream['last-generated-id'])
  return math.min(math.max(first_ms, deleted_ms), time_ms()) + 1
end

local groups = {}
for i, group in ipairs(all_groups) do
  local unread, is_at_least = false, false
  if group.name == ARGV[1] or cost < cost_limit then
    unread, is_at_least = measure_unread(group)
  end
  groups[i] = { group.name, group.consumers, group.pending, group['last-delivered-id'],
    entries_read(group, not is_at_least and unread), unread, is_at_least and 1 or 0 }
end
local blockers = {}
if ARGV[2] == '1' then
  blockers = find_blockers(key, { ARGV[1] }, {}, RESUMABLE_BUDGET).rows
end
if has_large_messages then
  first_id, last_id = read_range(key, '-', '+', 1)[1][1], read_last_id()
end
return with_cache({ 'stream', length, first_id or false, last_id or false,
  stream['last-generated-id'] or last_id, added or false, shard_memory(), groups, blockers, complete_from() })
