-- The environment of scripts. Takes the worker's Python functions, and returns the function that runs a script.
-- Scripts get only what is listed here, and no table that outlives the run.
local python_libraries, call_command = ...

local GARBAGE_KIB = 4096

local function copy(source)
  local result = {}
  for key, value in pairs(source) do result[key] = value end
  return result
end

local function results(returned, succeeded, ...)
  if not returned then error("not enough memory, or too many arguments", 0) end
  if not succeeded then error(..., 0) end
  return ...
end

-- Keeps a Python function, and any exception that it raises, out of the script's reach.
local function hide(python_function)
  return function(...) return results(pcall(python_function, ...)) end
end

local function error_text(value)
  local text = type(value) == "table" and rawget(value, "err")
  return type(text) == "string" and text
end

local function with_error_text(succeeded, ...)
  if succeeded then return true, ... end
  return false, error_text((...)) or ...
end

string.dump = nil
getmetatable("").__metatable = false
call_command = hide(call_command)

local version
local redis = {LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3}

function redis.pcall(...)
  return call_command(version, ...)
end

function redis.call(...)
  local reply = call_command(version, ...)
  if error_text(reply) then error(reply) end
  return reply
end

function redis.setresp(number)
  if number ~= 2 and number ~= 3 then error("RESP version must be 2 or 3.", 0) end
  version = number
end

function redis.status_reply(text)
  return type(text) == "string" and {ok = text} or {err = "ERR wrong number or type of arguments"}
end

function redis.error_reply(text)
  if type(text) ~= "string" then return {err = "ERR wrong number or type of arguments"} end
  text = text:gsub("^-", "")
  return {err = text:find(" ") and text or "ERR " .. text}
end

function redis.log() end
function redis.replicate_commands() return true end

local globals = {
  assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs, next = next, pairs = pairs,
  rawequal = rawequal, rawget = rawget, rawset = rawset, select = select, setmetatable = setmetatable,
  tonumber = tonumber, tostring = tostring, type = type, unpack = unpack, xpcall = xpcall, _VERSION = _VERSION,
  pcall = function(...) return with_error_text(pcall(...)) end,
  math = math, string = string, table = table, os = {clock = os.clock},
  redis = redis, server = redis, cjson = {null = newproxy()}, cmsgpack = {}, struct = {}, bit = {},
}
for library, functions in pairs(python_libraries) do
  for name, python_function in pairs(functions) do globals[library][name] = hide(python_function) end
end

local protection = {__metatable = false}

function protection.__index(environment, name)
  local value = globals[name]
  if not value then error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2) end
  if type(value) == "table" then value = copy(value) end
  rawset(environment, name, value)
  return value
end

function protection.__newindex()
  error("Attempt to modify a readonly table", 2)
end

local line

local function describe(problem)
  for level = 2, 10 do
    local frame = debug.getinfo(level, "Sl")
    if frame and frame.source == "@user_script" then line = frame.currentline break end
  end
  return error_text(problem) or "ERR " .. (type(problem) == "table" and "unknown error" or tostring(problem))
end

local compiled = {}

-- Returns the compiler's complaint, if any.
local function compile(source)
  if collectgarbage("count") > GARBAGE_KIB then
    compiled = {}
    collectgarbage()
  end
  if compiled[source] then return end
  if source:byte() == 27 then return "user_script:1: bytecode is not allowed" end
  local script, problem = loadstring(source:sub(1, 2) == "#!" and "--" .. source or source, "@user_script")
  compiled[source] = script
  return problem
end

-- Returns whether the compiled script succeeded, its result or error text, and the line of the error.
local function run(source, keys, arguments, seed)
  local environment = {KEYS = keys, ARGV = arguments}
  environment._G = environment
  version, line = 2, nil
  math.randomseed(seed)
  local succeeded, result = xpcall(setfenv(compiled[source], setmetatable(environment, protection)), describe)
  if not succeeded and result == "not enough memory" then result = "ERR not enough memory" end
  return succeeded, result, line
end

return compile, run, globals.cjson.null
