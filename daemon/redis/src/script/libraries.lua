-- The libraries that Redis adds to Lua. Lists of values pass to and from the host as tables, because it can hold only a few thousand.

---@type Host
local host = ...
local INT_MAX = 2 ^ 31 - 1

-- bit -----------------------------------------------------------------------------------------------------------------------------

local bit = host.bit
for _, name in ipairs({ "band", "bor", "bxor" }) do
    local operator = bit[name]
    bit[name] = function(first, ...)
        local result, others = bit.tobit(first), { ... }
        for index = 1, select("#", ...) do
            result = operator(result, others[index])
        end
        return result
    end
end

-- struct and cmsgpack -------------------------------------------------------------------------------------------------------------

local struct = {
    pack = function(format, ...) return host.struct_pack(format, { ... }) end,
    size = host.struct_size,
    unpack = function(format, data, start)
        local values, count = host.struct_unpack(format, data, start)
        return unpack(values, 1, count)
    end,
}

---@param data string
---@return ...
local function unpack_all(data)
    local values, count = host.message_unpack(data, INT_MAX, 0)
    return unpack(values, 1, count)
end

---@param data string
---@param limit integer
---@param offset integer?
---@return ...
local function unpack_limit(data, limit, offset)
    if limit == 0 and (offset or 0) == 0 then
        return unpack_all(data)
    end
    local values, count, next_offset = host.message_unpack(data, limit, offset or 0)
    return next_offset, unpack(values, 1, count)
end

local cmsgpack = {
    pack = function(...) return host.message_pack({ ... }, select("#", ...)) end,
    unpack = unpack_all,
    unpack_limit = unpack_limit,
    unpack_one = function(data, offset) return unpack_limit(data, 1, offset) end,
}

-- cjson ---------------------------------------------------------------------------------------------------------------------------

local JSON_DEFAULTS = {
    convert_sparse = false, sparse_ratio = 2, sparse_safe = 10, encode_max_depth = 1000, decode_max_depth = 1000,
    encode_number_precision = 14, encode_keep_buffer = true, encode_invalid_numbers = false, decode_invalid_numbers = true,
}
local SWITCHES = { on = true, off = false, [true] = true, [false] = false }

--- Returns an instance of the library, and a function that restores its default options.
---@return table, fun()
local function new_cjson()
    local options = JSON_DEFAULTS

    ---@param name string
    ---@param value any Nil only reads the option.
    ---@return any
    local function option(name, value)
        if value ~= nil then
            if options == JSON_DEFAULTS then
                options = setmetatable({}, { __index = JSON_DEFAULTS })
            end
            options[name] = value
        end
        return options[name]
    end

    ---@param name string
    ---@param value any
    ---@return boolean
    local function switch(name, value)
        if value ~= nil and SWITCHES[value] == nil then
            error("bad argument (invalid option '" .. tostring(value) .. "')", 3)
        end
        return option(name, SWITCHES[value])
    end

    ---@param name string
    ---@param value any
    ---@param low integer
    ---@param high integer
    ---@return integer
    local function integer(name, value, low, high)
        local number = tonumber(value)
        if value ~= nil and not (number and number >= low and number <= high) then
            error("bad argument (expected integer between " .. low .. " and " .. high .. ")", 3)
        end
        return option(name, number and math.floor(number))
    end

    local cjson = {
        null = host.null,
        new = function() return (new_cjson()) end,
        encode = function(value)
            return host.json_encode(value, options.encode_max_depth, options.encode_number_precision, options.encode_invalid_numbers,
                options.convert_sparse, options.sparse_ratio, options.sparse_safe)
        end,
        decode = function(text) return host.json_decode(text, options.decode_max_depth, options.decode_invalid_numbers) end,
        encode_max_depth = function(depth) return integer("encode_max_depth", depth, 1, INT_MAX) end,
        decode_max_depth = function(depth) return integer("decode_max_depth", depth, 1, INT_MAX) end,
        encode_number_precision = function(digits) return integer("encode_number_precision", digits, 1, 14) end,
        encode_keep_buffer = function(keep) return switch("encode_keep_buffer", keep) end,
        decode_invalid_numbers = function(allow) return switch("decode_invalid_numbers", allow) end,
        encode_invalid_numbers = function(allow)
            return (allow == "null" and option or switch)("encode_invalid_numbers", allow)
        end,
        encode_sparse_array = function(convert, ratio, safe)
            return switch("convert_sparse", convert), integer("sparse_ratio", ratio, 0, INT_MAX), integer("sparse_safe", safe, 0, INT_MAX)
        end,
    }
    return cjson, function() options = JSON_DEFAULTS end
end

local cjson, reset_cjson = new_cjson()
return { bit = bit, struct = struct, cmsgpack = cmsgpack, cjson = cjson, reset = reset_cjson }
