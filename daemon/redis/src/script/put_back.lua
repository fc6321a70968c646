-- Returns what a blocking pop took to KEYS[1]. A move also takes it out of its destination, KEYS[2], unless another client has done so.
-- luacheck: read globals redis KEYS ARGV
---@diagnostic disable: undefined-global

---@type string, string?
local source, destination = KEYS[1], KEYS[2]
---@type string, string, string
local expires_at, command, destination_end = ARGV[1], ARGV[2], ARGV[3]
local FIRST = 4

if destination and not redis.call("lpos", destination, ARGV[FIRST]) then
    return
end
local was_emptied = redis.call("exists", source) == 0
if command == "zadd" then
    for index = FIRST, #ARGV, 2 do
        redis.call("zadd", source, "nx", ARGV[index + 1], ARGV[index])
    end
else
    for index = #ARGV, FIRST, -1 do
        redis.call(command, source, ARGV[index])
    end
end
if destination then
    redis.call("lrem", destination, destination_end, ARGV[FIRST])
end
if was_emptied and tonumber(expires_at) > 0 then
    redis.call("pexpireat", source, expires_at)
end
