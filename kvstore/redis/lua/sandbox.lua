-- The environment of scripts. The Python functions stay upvalues: a script sees only Lua values.
local python, null, scripts_max, compiled_bytes_max = ...

local dump = string.dump
string.dump = nil
getmetatable("").__metatable = false

-- Python functions return an error message and their values, and never raise.
local function results(message, ...)
    if message then error(message, 3) end
    return ...
end

local LIBRARIES = {string = string, table = table, math = math}
for library, functions in pairs(python) do
    LIBRARIES[library] = {}
    for name, python_function in pairs(functions) do
        LIBRARIES[library][name] = function(...) return results(python_function(...)) end
    end
end
local internal, redis = LIBRARIES.internal, LIBRARIES.redis
LIBRARIES.internal = nil

-- A call of Python takes fewer arguments than unpack can produce.
local function execute(line, ...)
    local count = select("#", ...)
    if count > 64 then return internal.execute(line, count, {...}) end
    return internal.execute(line, count, ...)
end

local function call(line, ...)
    local reply = execute(line, ...)
    if type(reply) == "table" and reply.err then error(reply) end
    return reply
end

local STACK_MAX = 8000 -- LUAI_MAXCSTACK: the arguments and results of a C function

local function is_c_int(number) return -2 ^ 31 <= number and number < 2 ^ 31 end

-- Lua 5.1 computes the size of the range in a C int, and crashes if that overflows (CVE-2025-46817).
local function checked_unpack(...)
    local list, first, last = ...
    if type(list) ~= "table" then error("bad argument #1 to 'unpack' (table expected, got " .. type(list) .. ")", 2) end
    local from, to = tonumber(first or 1), tonumber(last or #list)
    if not (from and to) then error("bad argument to 'unpack' (number expected)", 2) end
    if not (is_c_int(from) and is_c_int(to) and to - from + 1 + select("#", ...) <= STACK_MAX) then
        error("too many results to unpack", 2)
    end
    return unpack(...)
end

local FUNCTIONS = {
    assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs, next = next, pairs = pairs,
    rawequal = rawequal, rawget = rawget, rawset = rawset, select = select, setmetatable = setmetatable,
    tonumber = tonumber, tostring = tostring, type = type, unpack = checked_unpack, xpcall = xpcall,
    _VERSION = _VERSION,
}

-- As in Redis, pcall returns the error of a command as a string.
local function with_message(ok, ...)
    local problem = ...
    if not ok and type(problem) == "table" and rawget(problem, "err") then return false, rawget(problem, "err") end
    return ok, ...
end
FUNCTIONS.pcall = function(...) return with_message(pcall(...)) end

LIBRARIES.cjson.null = null

function redis.call(...) return call(0, ...) end
function redis.pcall(...) return execute(0, ...) end
redis.__send = call

function redis.error_reply(text)
    if type(text) ~= "string" then return {err = "ERR wrong number or type of arguments"} end
    text = text:gsub("^%-", "")
    return {err = text:find(" ") and text or "ERR " .. text}
end

function redis.status_reply(text)
    return type(text) == "string" and {ok = text} or redis.error_reply()
end

-- Only a script's effects are ever replicated, and all of them.
function redis.replicate_commands() return true end
function redis.set_repl() end
function redis.log() end

for name, value in pairs({
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    REDIS_VERSION = "7.0.0", REDIS_VERSION_NUM = 0x070000,
}) do redis[name] = value end

local function copy(source)
    local copied = {}
    for name, value in pairs(source) do copied[name] = value end
    return copied
end

-- Every run gets its own tables, so that no script can leave anything behind for the next.
local function environment(keys, arguments)
    local globals = copy(FUNCTIONS)
    for name, library in pairs(LIBRARIES) do globals[name] = copy(library) end
    globals.KEYS, globals.ARGV, globals._G = keys, arguments, globals
    return setmetatable(globals, {
        __index = function(_, name)
            error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
        end,
        __newindex = function() error("Attempt to modify a readonly table", 2) end,
        __metatable = false,
    })
end

-- Compiled scripts by their text. They share Lua's memory with the running script, so all are dropped at a bound.
local compiled, compiled_count, compiled_bytes = {}, 0, 0
local NO_GLOBALS = {}

local function cache(text, script)
    local bytes = #text + #dump(script) -- the bytecode can be many times as large as the text
    if compiled_count >= scripts_max or compiled_bytes + bytes > compiled_bytes_max then
        compiled, compiled_count, compiled_bytes = {}, 0, 0
    end
    compiled[text] = script
    compiled_count = compiled_count + 1
    compiled_bytes = compiled_bytes + bytes
end

local function compile(text)
    if not compiled[text] then
        if text:byte(1) == 27 then return nil, "bytecode is not accepted" end
        local code = text:gsub("^#![^\n]*", "")
        local script, message = loadstring(code, "@user_script")
        if not script then return nil, message end
        cache(text, loadstring(internal.prepared(code), "@user_script") or script)
    end
    return compiled[text]
end

-- The message of an error that the script has not caught, and the script's line.
local function describe(problem)
    local level, frame = 2, nil
    repeat
        frame, level = debug.getinfo(level, "Sl"), level + 1
    until not frame or frame.source == "@user_script"
    local message = type(problem) == "table" and rawget(problem, "err")
    if type(message) ~= "string" then
        message = "ERR " .. ((type(problem) == "string" or type(problem) == "number") and problem or "unknown error")
    end
    return {message, frame and frame.currentline or 1}
end

-- Returns the script's value, or a table with `err`. Without `keys` the script is only compiled.
return function(text, keys, arguments)
    local script, message = compile(text)
    if not script then return {err = "ERR Error compiling script (new function): " .. message} end
    if not keys then return true end
    local ok, value = xpcall(setfenv(script, environment(keys, arguments)), describe)
    setfenv(script, NO_GLOBALS) -- or the cached script would keep its arguments in memory
    if ok then return value end
    if type(value) ~= "table" then -- out of memory: no handler has run
        return {err = "ERR " .. tostring(value)}
    end
    return {err = value[1] .. " script: " .. redis.sha1hex(text) .. ", on @user_script:" .. value[2] .. "."}
end
