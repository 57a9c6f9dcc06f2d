-- The start of the scripts that apply retention to a shard (protocol: "Retention"). Follows large.lua.
-- KEYS: 1 shard stream, 2 its fence
-- ARGV: 1 window in ms, 2 a time in ms from which all messages stay, or '', 3 the time in ms at which
-- a scale-in had drained the shard, or 0, 4 '1' to spare the last delivered message, 5 deadline in ms
-- of server time, or '', 6 the script's own argument, then the groups that must exist

local key, fence = KEYS[1], KEYS[2]
local spares_last_delivered = ARGV[4] == '1'
local not_after = tonumber(ARGV[5])
local argument = ARGV[6]
local now = time_ms()
local is_late = not_after and now > not_after
local is_stream = redis.call('TYPE', key).ok == 'stream'

local groups, exists = {}, {}
local total_pending = 0
for i, info in ipairs(is_stream and consumer_groups(key) or {}) do
  groups[i] = to_table(info)
  exists[groups[i].name] = true
  total_pending = total_pending + groups[i].pending
end
local is_required, missing = {}, {}
for i = 7, #ARGV do
  is_required[ARGV[i]] = true
  if not exists[ARGV[i]] then
    missing[#missing + 1] = ARGV[i]
  end
end

local window_start_ms = now - tonumber(ARGV[1])
local limit_ms = math.min(window_start_ms, tonumber(ARGV[2]) or window_start_ms)
if #groups == 0 then
  -- Without consumer groups, only the drain shows which messages have been read.
  limit_ms = math.min(limit_ms, tonumber(ARGV[3]))
end
-- The lowest ID that is too new to be removed.
local limit_id = string.format('%.0f-0', math.max(0, limit_ms))

local function split_ids(text)
  local ids = {}
  for id in string.gmatch(text, '%S+') do
    ids[#ids + 1] = id
  end
  return ids
end

-- Returns the end of the range of messages that are old enough and that every group has read, or nil.
--
-- Redis stops counting a group's `lag` if XDEL removes its last delivered message, so the range
-- normally ends before that one.
local function delivered_end()
  if #groups == 0 or #missing > 0 then
    return nil
  end
  local id, is_exclusive = limit_id, true
  for _, group in ipairs(groups) do
    local cursor = group['last-delivered-id']
    if sortable(cursor) < sortable(id) then
      id, is_exclusive = cursor, spares_last_delivered
    end
  end
  return id ~= '0-0' and (is_exclusive and '(' .. id or id) or nil
end

local function is_within(id, stop)
  return sortable(id) < sortable(stop) or id == stop
end

-- Returns a table that has those of the ascending `ids` that are pending, with their number of groups.
local function find_pending(ids)
  local pending_in = {}
  for _, group in ipairs(groups) do
    if group.pending > 0 and #ids > 0 then
      local entries = redis.call('XPENDING', key, group.name, ids[1], ids[#ids], #ids + 1)
      if #entries > #ids then
        -- Any number of other entries can lie between the IDs.
        entries = {}
        for _, id in ipairs(ids) do
          entries[#entries + 1] = redis.call('XPENDING', key, group.name, id, id, 1)[1]
        end
      end
      for _, entry in ipairs(entries) do
        pending_in[entry[1]] = (pending_in[entry[1]] or 0) + 1
      end
    end
  end
  return pending_in
end

-- Records that messages from before a time in ms are gone. A damaged fence does not stop retention.
local function record_removal(before_ms)
  local stored = redis.pcall('HMGET', fence, 'completeFrom')
  if before_ms > (tonumber(stored[1] or '') or 0) then
    redis.pcall('HSET', fence, 'completeFrom', string.format('%.0f', before_ms))
  end
end
