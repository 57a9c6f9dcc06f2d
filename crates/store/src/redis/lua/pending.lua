-- Reads a group's pending entries, with its report and its skips (protocol: "Blocked keys"). It
-- writes nothing and copies no payload.
-- KEYS: 1 shard stream, 2 its fence, 3 the group's mailbox
-- ARGV: 1 group, 2 the size limit of a report, then IDs. Without IDs, it reads the oldest entries.
-- Returns { time in ms, number of pending entries, entries, report or nil, skips }. Each entry is
-- { ID, idle time in ms or nil, delivery count }.
local OLDEST_ENTRIES = 10

local shard, fence, mailbox, group = KEYS[1], KEYS[2], KEYS[3], ARGV[1]
local summary = redis.pcall('XPENDING', shard, group)
if summary.err and not string.find(summary.err, 'NOGROUP') and not string.find(summary.err, 'WRONGTYPE') then
  return summary
end
if summary.err then
  return { time_ms(), 0, {}, false, '' }
end

-- A damaged mailbox has no report.
local stored = redis.call('TYPE', mailbox).ok == 'hash' and redis.call('HGET', mailbox, 'report')
local report = stored and #stored <= tonumber(ARGV[2]) and stored
-- The report can show an outage although nothing is pending, if every failure is dead-lettered.
if summary[1] == 0 then
  return { time_ms(), 0, {}, report, '' }
end

local entries = {}
local function add_entries(first, last, count)
  for _, row in ipairs(redis.call('XPENDING', shard, group, first, last, count)) do
    entries[#entries + 1] = { row[1], row[3] >= 0 and row[3], math.min(math.max(row[4], 0), 2 ^ 53) }
  end
end
if not ARGV[3] then
  add_entries('-', '+', OLDEST_ENTRIES)
end
for i = 3, #ARGV do
  add_entries(ARGV[i], ARGV[i], 1)
end

local skips = pending_skips(shard, group, redis.pcall('HMGET', fence, 'skip:' .. group)[1])
return { time_ms(), summary[1], entries, report, table.concat(skips, ' ') }
