-- Redis runs Lua 5.1.
std = "lua51"
read_globals = { "redis", "cjson", "cmsgpack", "bit", "struct", "KEYS" }
globals = { "ARGV" }

-- A script is its own file appended to some of these preludes, so it sees their top-level locals.
local preludes = {
  "crates/client/src/consumer/io/lua/owner.lua",
  "crates/protocol/src/entries_read.lua",
  "crates/protocol/src/key_list.lua",
  "crates/protocol/src/raise_fence.lua",
  "crates/protocol/src/retained.lua",
  "crates/store/src/redis/lua/common.lua",
  "crates/store/src/redis/lua/drain.lua",
  "crates/store/src/redis/lua/envelope.lua",
  "crates/store/src/redis/lua/groups.lua",
  "crates/store/src/redis/lua/large.lua",
  "crates/store/src/redis/lua/measure.lua",
  "crates/store/src/redis/lua/requests.lua",
  "crates/store/src/redis/lua/retention.lua",
  "crates/store/src/redis/lua/shorten.lua",
}

for _, prelude in ipairs(preludes) do
  local used_elsewhere = {}
  for line in io.lines(prelude) do
    local names = line:match("^local function ([%w_]+)") or line:match("^local ([%w_, ]+)") or ""
    for name in names:gmatch("[%w_]+") do
      table.insert(globals, name)
      table.insert(used_elsewhere, "[23]../" .. name)
    end
  end
  files[prelude] = { ignore = used_elsewhere }
end

-- `PUBLISH_ONCE_LUA` wraps publish.lua in this function.
files["crates/protocol/src/receipt.lua"] = { read_globals = { "append" } }
