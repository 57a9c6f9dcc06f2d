-- Samples the backlog of consumer groups in one shard. Follows measure.lua.
-- KEYS: 1 shard stream, 2 its fence
-- ARGV: 1 the last ID that counts as unread, or '', then the groups to measure, or none for all
-- Returns { 'stream', time, length, memory, has large messages, first ID, last generated ID, entries
-- added, max deleted ID, counter scope, uptime, rows, cost, deferred groups }. Each row is: { name,
-- cursor, unread, is lower bound, pending, next ID, oldest pending ID, is at start, passed, skipped, trimmed
-- pending, reported unread }

-- The search for the oldest pending message skips at most this many runs of dangling entries.
local MAX_DANGLING_RUNS = 4

-- Returns the part of `unread` up to the ID `last`, and whether that is only a lower bound.
local function limit_unread(cursor, last, unread, is_at_least)
  local counted, is_partial = count(cursor, last, MAX_UNREAD_COUNT)
  if not is_partial then
    return counted, false
  end
  local later, has_more_later = count(last)
  if not has_more_later then
    return math.max(unread - later, counted), is_at_least
  end
  return counted, true
end

local function oldest_pending_id(name)
  if uses_much_memory then
    -- Only reading the message would show whether it still exists.
    return redis.call('XPENDING', key, name, '-', '+', 1)[1][1]
  end
  local message, is_exact = oldest_pending(key, name, MAX_DANGLING_RUNS)
  return is_exact and message[1]
end

-- Counts pending entries that are older than the first message, up to `MAX_COUNT`.
local function trimmed_pending(group)
  if length == 0 or group.pending == 0 then
    return group.pending
  end
  if not first_id then
    return math.max(group.pending - length, 0)
  end
  local counted = #redis.call('XPENDING', key, group.name, '-', '(' .. first_id, MAX_COUNT)
  cost = cost + counted / 10
  return counted
end

-- Returns the row of one consumer group.
local function measure(group)
  local cursor = group['last-delivered-id']
  local unread, is_at_least, next_id = measure_unread(group)
  local is_at_start = unread == length
  local passed = added and (is_at_start or not is_at_least) and added - unread
  -- Messages that were removed undelivered, or whose delivery the counter has lost.
  local read = group['entries-read'] or (cursor == '0-0' and 0)
  local skipped = passed and read and passed >= read and passed - read
  local reported = group.lag and group.lag >= 0 and group.lag
  if ARGV[1] ~= '' then
    unread, is_at_least = limit_unread(cursor, ARGV[1], unread, is_at_least)
  end
  return { group.name, cursor, unread, is_at_least and 1 or 0, group.pending, next_id,
    group.pending > 0 and oldest_pending_id(group.name), is_at_start and 1 or 0,
    not has_large_messages and passed or false, skipped or false, trimmed_pending(group), reported or false }
end

-- Returns 'persistent' if the server keeps `entries-read`, or else its replication ID, which every
-- restart and failover changes. Returns false without counters, or if the optional INFO is denied.
-- The second result is the uptime in seconds of such a server, unless it has taken over from another.
local function counter_scope()
  if keeps_entries_read then
    return 'persistent', false
  end
  local info = added and redis.pcall('INFO', 'replication', 'server')
  if type(info) ~= 'string' then
    return false, false
  end
  local is_first_master = string.find(info, 'role:master', 1, true)
    and string.find(info, 'second_repl_offset:-1', 1, true)
  return string.match(info, 'master_replid:(%x+)') or false,
    is_first_master and tonumber(string.match(info, 'uptime_in_seconds:(%d+)') or '') or false
end

-- Redis 6.2 does not track deletions, but those of retention are in the fence.
local function max_deleted_id()
  local complete_from = first_id and not added and retention_complete_from()
  return stream['max-deleted-entry-id'] or (complete_from and complete_from .. '-0') or false
end

local wanted, rows, deferred = {}, {}, {}
for i = 2, #ARGV do
  wanted[ARGV[i]] = true
end
for _, group in ipairs(all_groups) do
  if #ARGV == 1 or wanted[group.name] then
    if cost < cost_limit then
      rows[#rows + 1] = measure(group)
    else
      deferred[#deferred + 1] = group.name
    end
  end
end
local scope, uptime = counter_scope()
return with_cache({ 'stream', time_ms(), length, shard_memory(), has_large_messages and 1 or 0,
  first_id or false, stream['last-generated-id'] or false, added or false,
  max_deleted_id(), scope, uptime, rows, math.floor(cost), deferred })
