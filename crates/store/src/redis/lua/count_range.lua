-- Counts some of the messages, or pending entries, in an ID range.
-- KEYS: 1 shard stream
-- ARGV: 1 exclusive start, 2 inclusive end, 3 group whose pending entries to count, or ''
-- Returns the count and the ID up to which it is complete.
local MAX_ENTRIES = 2000
-- XRANGE returns payloads, so its batches are small and their total size is limited.
local MAX_BYTES = 4194304
local MAX_BATCH_SIZE = ARGV[3] == '' and 8 or 128
local last = ARGV[1]
local counted = 0
local bytes = 0
local batch_size = 1
while last ~= ARGV[2] and counted < MAX_ENTRIES and bytes < MAX_BYTES do
  local entries
  if ARGV[3] == '' then
    entries = redis.call('XRANGE', KEYS[1], '(' .. last, ARGV[2], 'COUNT', batch_size)
    for _, message in ipairs(entries) do
      for _, text in ipairs(message[2]) do
        bytes = bytes + #text
      end
    end
  else
    entries = redis.call('XPENDING', KEYS[1], ARGV[3], '(' .. last, ARGV[2], batch_size)
  end
  counted = counted + #entries
  if #entries < batch_size then
    last = ARGV[2]
  else
    last = entries[#entries][1]
  end
  batch_size = math.min(batch_size * 2, MAX_BATCH_SIZE)
end
return { counted, last }
