-- The list of requests in a group's mailbox (protocol: "Requests"). Follows drain.lua and envelope.lua.
-- KEYS: 1 shard stream, 2 the group's mailbox
-- ARGV: 1 group
local MAX_REQUESTS_BYTES = 65536

local shard, mailbox, group = KEYS[1], KEYS[2], ARGV[1]
-- The group's last delivered ID, or false if the shard or the group is missing.
local cursor = redis.call('TYPE', shard).ok == 'stream' and last_delivered(shard, group) or false

-- Returns a field of the mailbox, or ''. A damaged mailbox has no fields.
local function mailbox_field(field)
  return redis.call('TYPE', mailbox).ok == 'hash' and redis.call('HGET', mailbox, field) or ''
end

local function stored_requests()
  local list = mailbox_field('requests')
  return #list <= MAX_REQUESTS_BYTES and list or ''
end

local function has_pending(first, last)
  return redis.pcall('XPENDING', shard, group, first, last, 1)[1] ~= nil
end

-- Returns whether a request can still have an effect. An owner without unfinished messages does not
-- read the requests, so it never drops the others.
local function is_open(request)
  local kind, id = string.match(request, '^(%l+):(%d+%-%d+):')
  if kind == 'retry' or kind == 'message' then
    return has_pending(id, id)
  elseif cursor and (kind == 'skip' or kind == 'discard') then
    return sortable(cursor) < sortable(id) or has_pending('-', id)
  end
  return false
end
