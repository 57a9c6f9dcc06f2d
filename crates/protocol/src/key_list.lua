-- The pages of a shard's key list (protocol: "Key list").

local PAGES = 256
local MAX_PAGE_BYTES = 8192

local function page_field(page, group)
  return 'keys:' .. page .. ':' .. group
end

-- Returns the number and then the JSON of each page that has keys. `get` reads a field of the fence.
-- A page that is too long is replaced with text that is not JSON.
local function read_pages(get, group)
  local pages = {}
  for page = 0, PAGES - 1 do
    local json = get(page_field(page, group))
    if json and json ~= '' then
      pages[#pages + 1] = page
      pages[#pages + 1] = #json <= MAX_PAGE_BYTES and json or '?'
    end
  end
  return pages
end
