-- Comes between raise_fence.lua and publish.lua, and hides the mark of a full shard from the latter.
-- Dead letters can be what makes a shard full, and a redrive is what removes them.
local raise_and_read_mark = raise_fence
raise_fence = function(...)
  local newer = raise_and_read_mark(...)
  return newer
end
