-- Acquires a group's mutex and returns its metadata, or returns the current holder.
-- KEYS: 1 metadata, 2 mutex, 3 tombstone
-- ARGV: 1 token, 2 token to take over or '', 3 mutex TTL in ms, 4 '1' if the caller has a cached
-- version, 5-7 that version, 8 maximum size in bytes
--
-- Both constants must match the changelog in rsc-group-core.
local CHANGELOG_SIZE = 32
local HEADER_FIELDS = { 'revision', 'liveRevision', 'writeId', 'schemaVersion', 'layoutVersion', 'updatedAt' }

-- Returns the fields written since the given version, or nil if the changelog does not cover it.
local function written_since(metadata, live_revision, write_id)
  local stored = redis.call('HMGET', metadata, 'liveRevision', 'writeId')
  local first, last = tonumber(live_revision), tonumber(stored[1] or '')
  if not first or not last or last <= first or last - first > CHANGELOG_SIZE then
    return nil
  end
  local names, seen = {}, {}
  for i, name in ipairs(HEADER_FIELDS) do
    names[i] = name
  end
  for i = first + 1, last do
    -- HGET is not among the ACL permissions for this key.
    local entry = redis.call('HMGET', metadata, string.format('write:%d', i % CHANGELOG_SIZE))[1]
    local entry_id, previous_id, rest = string.match(entry or '', '^([^\n]+)\n([^\n]*)(.*)$')
    if previous_id ~= write_id then
      return nil
    end
    for name in string.gmatch(rest, '[^\n]+') do
      if not seen[name] then
        seen[name] = true
        names[#names + 1] = name
      end
    end
    write_id = entry_id
  end
  return write_id == stored[2] and names or nil
end

-- Returns the field-value pairs that exist and the names of those that do not.
local function read(metadata, names)
  local fields, removed = {}, {}
  for from = 1, #names, CHUNK_SIZE do
    local values = redis.call('HMGET', metadata, unpack(names, from, math.min(from + CHUNK_SIZE - 1, #names)))
    for i, value in ipairs(values) do
      local name = names[from + i - 1]
      if value then
        fields[#fields + 1] = name
        fields[#fields + 1] = value
      else
        removed[#removed + 1] = name
      end
    end
  end
  return fields, removed
end

local holder, wrong_type, remaining = mutex_holder(KEYS[2])
if wrong_type then
  return { 'mutex_type', wrong_type }
end
if holder and holder ~= ARGV[1] and (ARGV[2] == '' or holder ~= ARGV[2]) then
  return busy(KEYS[2], holder, remaining, ARGV[3])
end

local time = redis.call('TIME')
local kind = redis.call('TYPE', KEYS[1]).ok
local reply
if kind == 'none' then
  reply = { 'missing', time[1], time[2], read_tombstone(KEYS[3]) }
elseif kind ~= 'hash' then
  reply = { 'wrong_type', time[1], time[2], kind }
else
  local has_ttl = redis.call('PTTL', KEYS[1]) >= 0 and 1 or 0
  if ARGV[4] == '1' and has_version(KEYS[1], ARGV[5], ARGV[6], ARGV[7]) then
    reply = { 'unchanged', time[1], time[2], has_ttl }
  else
    local names = ARGV[4] == '1' and written_since(KEYS[1], ARGV[6], ARGV[7])
    if names then
      reply = { 'changed', time[1], time[2], has_ttl, read(KEYS[1], names) }
    else
      reply = { 'loaded', time[1], time[2], has_ttl, read_metadata(KEYS[1], ARGV[8]) }
    end
  end
end

allow_oom(KEYS[1])
set_mutex(redis.call, KEYS[2], ARGV[1], ARGV[3])
return reply
