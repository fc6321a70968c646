-- The environment of scripts. Library functions that could run for long without executing a Lua instruction are guarded or replaced.

---@class Host
---@field null lightuserdata
---@field sha1hex fun(text: string): string
---@field caught fun(raised: any): any Raises the error again if the script has been stopped.
---@field spend fun() Counts some instructions.
---@field find fun(text: string, pattern: string, offset: integer, plain: boolean): integer?, integer, ...
---@field bit table<string, function>
---@field json_encode fun(value: any, ...): string
---@field json_decode fun(text: string, depth_max: integer, is_lenient: boolean): any
---@field message_pack fun(values: any[], count: integer): string
---@field message_unpack fun(data: string, limit: integer, offset: integer): any[], integer, integer
---@field struct_pack fun(format: string, values: any[]): string
---@field struct_unpack fun(format: string, data: string, start: integer?): any[], integer
---@field struct_size fun(format: string): integer

---@type Host, table
local host, libraries = ...
local create, resume, status, yield = coroutine.create, coroutine.resume, coroutine.status, coroutine.yield
local concat, insert, remove, sort = table.concat, table.insert, table.remove, table.sort
local select, type = select, type
local rep, sub, floor = string.rep, string.sub, math.floor

-- Lua's C functions use 32-bit indexes, and loop up to a table's length, which a sparse table can make huge.
local INDEX_MAX = 2 ^ 24
local RANDOM_MODULUS = 2 ^ 31 - 1

-- The state of the running script.
---@type fun(arguments: any[], count: integer, resp3: boolean): any, boolean
local run_command
---@type thread?, string
local running, running_digest
local resp3 = false
local random_state = 1
-- Commands with few arguments share this table, so that a loop of them makes no garbage.
---@type any[]
local few_arguments = {}

---@param value any
---@return string
local function to_text(value)
    if type(value) ~= "string" and type(value) ~= "number" then
        error("bad argument (string expected, got " .. type(value) .. ")", 3)
    end
    return value .. ""
end

---@param value any
---@return integer
local function to_index(value)
    local number = tonumber(value)
    if not (number and number >= -INDEX_MAX and number <= INDEX_MAX) then
        error("bad argument (index out of range)", 3)
    end
    return floor(number)
end

-- Patterns ------------------------------------------------------------------------------------------------------------------------

---@param text string
---@param pattern string
---@param start integer?
---@param plain boolean
---@return integer?, integer, ...
local function search(text, pattern, start, plain)
    text, start = to_text(text), floor(start or 1)
    start = start < 0 and #text + start or start - 1
    return host.find(text, to_text(pattern), math.max(0, math.min(#text, start)), plain)
end

--- A pattern without special characters is plain text, even if it has a `)`.
---@param text string
---@param pattern string
---@param start integer?
---@param plain any
---@return integer?, integer, ...
local function find(text, pattern, start, plain)
    return search(text, pattern, start, plain and true or not string.find(pattern, "[$^*+?.([%%-]"))
end

--- The captures of a match, or the whole match if it has none.
---@param text string
---@param first integer?
---@param last integer
---@param ... string|integer
---@return ...
local function captures(text, first, last, ...)
    if not first then
        return nil
    elseif select("#", ...) == 0 then
        return sub(text, first, last)
    end
    return ...
end

---@param text string
---@param pattern string
---@param start integer?
---@return ...
local function match(text, pattern, start)
    return captures(text, search(text, pattern, start, false))
end

---@param text string
---@param pattern string
---@return fun(): ...
local function gmatch(text, pattern)
    text, pattern = to_text(text), to_text(pattern)
    if sub(pattern, 1, 1) == "^" then
        pattern = "%" .. pattern
    end
    local offset = 0
    return function()
        local found = { host.find(text, pattern, offset, false) }
        local first, last = found[1], found[2]
        if first then
            offset = math.max(first, last)
            return captures(text, unpack(found))
        end
    end
end

--- Substitutes `%0` to `%9`.
---@param template string
---@param whole string
---@param groups (string|integer)[]
---@return string
local function expand(template, whole, groups)
    local parts, offset = {}, 0
    while true do
        local escape = host.find(template, "%", offset, true)
        parts[#parts + 1] = sub(template, offset + 1, (escape or 0) - 1)
        if not escape then
            return concat(parts)
        end
        local symbol = sub(template, escape + 1, escape + 1)
        local index = tonumber(symbol)
        parts[#parts + 1] = not index and symbol or index == 0 and whole or groups[index] or error("invalid capture index", 0)
        offset = escape + 1
    end
end

---@param replacement string|table|function
---@param whole string
---@param groups (string|integer)[]
---@return string
local function replace(replacement, whole, groups)
    if type(replacement) == "table" then
        return to_text(replacement[groups[1]] or whole)
    elseif type(replacement) == "function" then
        return to_text(replacement(unpack(groups)) or whole)
    end
    return expand(to_text(replacement), whole, groups)
end

---@param text string
---@param pattern string
---@param replacement string|table|function
---@param limit integer?
---@return string, integer
local function gsub(text, pattern, replacement, limit)
    text, pattern = to_text(text), to_text(pattern)
    local parts, count, offset, copied = {}, 0, 0, 0
    local count_max = math.min(limit or math.huge, sub(pattern, 1, 1) == "^" and 1 or math.huge)
    while count < count_max do
        local found = { host.find(text, pattern, offset, false) }
        local first, last = found[1], found[2]
        if not first then
            break
        end
        parts[#parts + 1] = sub(text, copied + 1, first - 1)
        parts[#parts + 1] = replace(replacement, sub(text, first, last), { captures(text, unpack(found)) })
        count, offset, copied = count + 1, math.max(first, last), last
    end
    return concat(parts) .. sub(text, copied + 1), count
end

-- Errors --------------------------------------------------------------------------------------------------------------------------

---@param value any
---@return string?
local function error_text(value)
    local text = type(value) == "table" and rawget(value, "err")
    return type(text) == "string" and text or nil
end

---@param inner thread
---@param succeeded boolean
---@param ... any
---@return boolean, ...
local function pass_on_yields(inner, succeeded, ...)
    if status(inner) == "suspended" then
        yield()
        return pass_on_yields(inner, resume(inner))
    end
    return succeeded, ...
end

--- Like `pcall`, in which Lua 5.1 cannot yield.
---@param body any
---@param ... any
---@return boolean, ...
local function protected_call(body, ...)
    -- Each coroutine counts its own instructions, and a short one never reports them.
    host.spend()
    local is_lua_function, inner = pcall(create, body)
    if not is_lua_function then
        return pcall(body, ...)
    end
    return pass_on_yields(inner, resume(inner, ...))
end

---@param succeeded boolean
---@param ... any
---@return boolean, ...
local function after_pcall(succeeded, ...)
    if succeeded then
        return true, ...
    end
    local raised = host.caught((...))
    return false, error_text(raised) or raised
end

--- The handler runs after unwinding, because Lua does not count instructions in a handler that a limit triggered.
---@param handler function
---@param succeeded boolean
---@param ... any
---@return boolean, ...
local function after_xpcall(handler, succeeded, ...)
    if succeeded then
        return true, ...
    end
    return false, (select(2, after_pcall(protected_call(handler, host.caught((...))))))
end

-- Libraries -----------------------------------------------------------------------------------------------------------------------

---@generic T
---@param list T
---@return T
local function bounded(list)
    to_index(#list)
    return list
end

--- Userdata, because `rawset` and `table.insert` could change a table for later scripts.
---@param library table
---@return userdata
local function read_only(library)
    local proxy = newproxy(true)
    local metatable = getmetatable(proxy)
    metatable.__index, metatable.__metatable = library, false
    metatable.__newindex = function() error("Attempt to modify a readonly table", 2) end
    return proxy
end

---@param seed number
local function seed_random(seed)
    random_state = floor(seed) % (RANDOM_MODULUS - 1) + 1
end

---@param low integer?
---@param high integer?
---@return number
local function random(low, high)
    random_state = random_state * 48271 % RANDOM_MODULUS
    local fraction = random_state / RANDOM_MODULUS
    if not low then
        return fraction
    elseif not high then
        low, high = 1, low
    end
    return floor(fraction * (high - low + 1)) + low
end

---@param ... string|number
---@return any
local function redis_pcall(...)
    local count = select("#", ...)
    local arguments = few_arguments
    if count <= 4 then
        arguments[1], arguments[2], arguments[3], arguments[4] = ...
    else
        arguments = { ... }
    end
    local reply, must_wait = run_command(arguments, count, resp3)
    if must_wait then
        yield()
        return redis_pcall(...)
    end
    return reply
end

---@param ... string|number
---@return any
local function redis_call(...)
    local reply = redis_pcall(...)
    if type(reply) == "table" and error_text(reply) then
        error(reply)
    end
    return reply
end

--- A message of one word gets the code `ERR`.
---@param message string
---@return {err: string}
local function error_reply(message)
    message = gsub(message, "^%-", "")
    return { err = find(message, " ", 1, true) and message or "ERR " .. message }
end

---@param version integer
local function setresp(version)
    if version ~= 2 and version ~= 3 then
        error({ err = "ERR RESP version must be 2 or 3." })
    end
    resp3 = version == 3
end

local strings = {
    byte = string.byte, char = string.char, format = string.format, len = string.len, lower = string.lower,
    reverse = string.reverse, sub = sub, upper = string.upper, find = find, match = match, gmatch = gmatch, gsub = gsub,
    rep = function(text, count) return text == "" and "" or rep(text, count) end,
}
getmetatable("").__index = strings
getmetatable("").__metatable = false

local numbers = setmetatable({ random = random, randomseed = seed_random }, { __index = math })

local tables = {
    concat = concat, maxn = table.maxn,
    getn = function(list) return #list end,
    remove = function(list, ...) return remove(bounded(list), ...) end,
    sort = function(list, compare)
        -- Every comparison must execute Lua instructions, so that it counts against the script's limits.
        sort(bounded(list), function(first, second)
            if compare then
                return compare(first, second)
            end
            return first < second
        end)
    end,
    insert = function(list, ...)
        if select("#", ...) == 2 then
            to_index((...))
        end
        insert(bounded(list), ...)
    end,
}

local redis = {
    call = redis_call, pcall = redis_pcall, error_reply = error_reply, setresp = setresp,
    sha1hex = function(text) return host.sha1hex(text or error({ err = "ERR wrong number of arguments" })) end,
    status_reply = function(text) return { ok = to_text(text) } end,
    -- Effects are always what is replicated, and scripts cannot write to the log.
    replicate_commands = function() return true end,
    set_repl = function() end,
    log = function() end,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3, REDIS_VERSION = "7.0.0", REDIS_VERSION_NUM = 0x70000,
}

local globals = {
    _VERSION = _VERSION, assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs, next = next, pairs = pairs,
    rawequal = rawequal, rawget = rawget, rawset = rawset, select = select, setmetatable = setmetatable, tonumber = tonumber,
    tostring = tostring, type = type,
    pcall = function(...) return after_pcall(protected_call(...)) end,
    xpcall = function(body, handler) return after_xpcall(handler, protected_call(body)) end,
    unpack = function(list, first, last)
        -- Arguments count against the limit of 8,000 results.
        if first == nil and last == nil then return unpack(list) end
        return unpack(list, to_index(first or 1), to_index(last or #list))
    end,
    string = read_only(strings), table = read_only(tables), math = read_only(numbers), redis = read_only(redis),
    bit = read_only(libraries.bit), cjson = read_only(libraries.cjson), cmsgpack = read_only(libraries.cmsgpack),
    struct = read_only(libraries.struct),
}
setmetatable(globals, {
    __index = function(_, name) error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2) end,
})

local environment_metatable = {
    __index = globals,
    __newindex = function() error("Attempt to modify a readonly table", 2) end,
    __metatable = false,
}

---@param script function
---@param digest string
---@param keys string[]
---@param values string[]
---@param seed integer
local function prepare(script, digest, keys, values, seed)
    resp3 = false
    seed_random(seed)
    libraries.reset()
    local environment = { KEYS = keys, ARGV = values }
    environment._G = environment
    running = create(setfenv(script, setmetatable(environment, environment_metatable)))
    running_digest = digest
end

--- Returns whether the script has yielded. If not, also its result or error, and whether it has switched to RESP3.
---@param command_runner fun(arguments: any[], count: integer, resp3: boolean): any, boolean
---@return boolean, any, boolean?
local function resume_script(command_runner)
    run_command = command_runner
    local script = assert(running)
    local succeeded, result = resume(script)
    if status(script) == "suspended" then
        return true
    end
    running = nil
    if not succeeded then
        local raised = host.caught(result)
        result = { err = (error_text(raised) or ("ERR " .. tostring(raised))) .. " script: " .. running_digest }
    end
    return false, result, resp3
end

return prepare, resume_script
