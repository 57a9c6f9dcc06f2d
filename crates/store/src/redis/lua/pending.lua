-- Reads a group's pending entries, with its report and its requests (protocol: "Blocked keys"). It
-- writes nothing and copies no payload.
-- KEYS: 1 shard stream, 2 the group's mailbox
-- ARGV: 1 group, 2 the size limit of a report, 3 that of the requests, then IDs. Without IDs, it reads
-- the oldest entries.
-- Returns { time in ms, number of pending entries, entries, report or nil, requests }. Each entry is
-- { ID, delivery count }.
local OLDEST_ENTRIES = 10

local shard, mailbox, group = KEYS[1], KEYS[2], ARGV[1]
local summary = redis.pcall('XPENDING', shard, group)
if summary.err and not string.find(summary.err, 'NOGROUP') and not string.find(summary.err, 'WRONGTYPE') then
  return summary
end
if summary.err then
  return { time_ms(), 0, {}, false, '' }
end

-- Returns a field of the mailbox, unless it is too large. A damaged mailbox has no fields.
local function mailbox_field(field, max_bytes)
  local value = redis.call('TYPE', mailbox).ok == 'hash' and redis.call('HGET', mailbox, field)
  return value and #value <= tonumber(max_bytes) and value
end

local report = mailbox_field('report', ARGV[2])
-- The report can show an outage although nothing is pending, if every failure is dead-lettered.
if summary[1] == 0 then
  return { time_ms(), 0, {}, report, '' }
end

local entries = {}
local function add_entries(first, last, count)
  for _, row in ipairs(redis.call('XPENDING', shard, group, first, last, count)) do
    entries[#entries + 1] = { row[1], math.min(math.max(row[4], 0), 2 ^ 53) }
  end
end
if not ARGV[4] then
  add_entries('-', '+', OLDEST_ENTRIES)
end
for i = 4, #ARGV do
  add_entries(ARGV[i], ARGV[i], 1)
end

return { time_ms(), summary[1], entries, report, mailbox_field('requests', ARGV[3]) or '' }
