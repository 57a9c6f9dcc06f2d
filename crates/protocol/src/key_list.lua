-- The pages of a shard's key list (protocol: "Key list").

local PAGES = 256
local MAX_PAGE_BYTES = 8192

-- Returns the number and then the JSON of each page that has keys.
-- A page that is too long is replaced with text that is not JSON.
local function read_pages(mailbox)
  local pages = {}
  for page = 0, PAGES - 1 do
    local json = redis.call('HGET', mailbox, 'keys:' .. page)
    if json and json ~= '' then
      pages[#pages + 1] = page
      pages[#pages + 1] = #json <= MAX_PAGE_BYTES and json or '?'
    end
  end
  return pages
end
