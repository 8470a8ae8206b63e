-- The environment of scripts. Takes the worker's Python functions, and returns the function that runs a script.
-- Scripts get only what is listed here, and no table that outlives the run.
local python_libraries, call_node, statement_lines, random_seed = ...

local GARBAGE_KIB = 4096
-- Larger commands are encoded in Python, so that their copies take none of the script's memory.
local MAX_SHORT_ARGUMENTS, MAX_SHORT_BYTES = 16, 512
local MAX_QUEUED, MAX_REMEMBERED = 64, 128
-- A script's first commands are not queued, so that one that is short and runs once is never analysed.
local UNQUEUED = 16
local NO_MEMORY = "not enough memory, or too many arguments"

local pcall, select, type = pcall, select, type
local concat, dump, format, getinfo = table.concat, string.dump, string.format, debug.getinfo

local function copy(source)
  local result = {}
  for key, value in pairs(source) do result[key] = value end
  return result
end

local function results(returned, succeeded, ...)
  if not returned then error(NO_MEMORY, 0) end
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

local array_heads, bulk_heads = {}, {}
for count = 0, MAX_SHORT_ARGUMENTS do array_heads[count] = "*" .. count + 1 end
for size = 0, MAX_SHORT_BYTES do bulk_heads[size] = "\r\n$" .. size .. "\r\n" end

local is_short, remembered, bulks

-- The metatable of `bulks`, which has arguments in RESP. It keeps a run's first ones, since most of them recur.
local encoding = {}

function encoding.__index(known, argument)
  local text, kind = argument, type(argument)
  if kind == "number" and argument % 1 == 0 and argument < 2^53 and argument > -2^53 then
    text = format("%d", argument)
  elseif kind ~= "string" or #argument > MAX_SHORT_BYTES then
    is_short = false
    return ""
  end
  text = bulk_heads[#text] .. text
  if remembered < MAX_REMEMBERED then known[argument], remembered = text, remembered + 1 end
  return text
end

-- Appends `count` arguments to the text. It takes several at a time, because each new string is costly.
local function append(text, count, a, b, c, d, e, ...)
  if count == 1 then return text .. bulks[a] .. "\r\n" end
  if count == 2 then return text .. bulks[a] .. bulks[b] .. "\r\n" end
  if count == 3 then return text .. bulks[a] .. bulks[b] .. bulks[c] .. "\r\n" end
  if count == 4 then return text .. bulks[a] .. bulks[b] .. bulks[c] .. bulks[d] .. "\r\n" end
  text = text .. bulks[a] .. bulks[b] .. bulks[c] .. bulks[d] .. bulks[e] .. (count == 5 and "\r\n" or "")
  return count == 5 and text or append(text, count - 5, ...)
end

-- Returns a command as a message to the node; false unless it has only a few short strings and integers.
local function encode(head, ...)
  local count = select("#", ...)
  is_short = count <= MAX_SHORT_ARGUMENTS
  local text = is_short and append(array_heads[count], count + 1, head, ...)
  return is_short and text
end

local function are_valid(...)
  local arguments = {...}
  for index = 1, select("#", ...) do
    if type(arguments[index]) ~= "string" and type(arguments[index]) ~= "number" then return false end
  end
  return true
end

-- A round trip to the node costs more than most commands. So a redis.call whose reply is discarded is queued, and
-- travels with the next command or the result. The script cannot tell: if the command fails, the node runs no later
-- one, and the run ends with its error and line. That requires that the script cannot catch errors, so pcall ends
-- the queueing. The call whose reply the script returns is queued too.
local queue, queued, may_queue
local run, script, calls, version
local earlier_calls = setmetatable({}, {__mode = "k"})

local statements = setmetatable({}, {
  __mode = "k",
  __index = function(known, chunk)
    local returned, lines = pcall(statement_lines, dump(chunk))
    known[chunk] = returned and lines or {}
    return known[chunk]
  end,
})

-- Sends the queue and a command, which is either `encoded` or the other arguments. Returns the reply.
local function send(encoded, ...)
  if queued > 0 then encoded, queued = concat(queue, "", 1, queued) .. encoded, 0 end
  local returned, reply, line = pcall(call_node, encoded, ...)
  if not returned then error(NO_MEMORY, 0) end
  if line then error(reply, 0) end
  return reply == true and {ok = "OK"} or reply
end

local function call_command(...)
  local encoded = encode(version, ...)
  if encoded then return send(encoded) end
  if are_valid(...) then return send("", version, ...) end
  return {err = "ERR Command arguments must be strings or integers"}
end

local function end_queueing()
  may_queue = false
  if queued > 0 then call_command("ping") end
end

local redis = {LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3, pcall = call_command}

function redis.call(...)
  calls = calls + 1
  if may_queue and calls > UNQUEUED and queued < MAX_QUEUED then
    local line = getinfo(2, "l").currentline -- It is -1 for a tail call, and for a caller such as gsub.
    local encoded = statements[script][line] and encode(line * 10 + version, ...)
    -- Level 3 is then xpcall, so that level 2 can only be the script's own tail call.
    if line < 0 and version == 2 and getinfo(4, "f").func == run then encoded = encode("LAST", ...) end
    if encoded then
      queue[queued + 1] = encoded
      queued = queued + 1
      return
    end
  end
  local reply = call_command(...)
  if type(reply) == "table" and error_text(reply) then error(reply) end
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

local is_seeded
local next_seed = hide(random_seed)

-- Seeding takes as long as a short script, and few need it.
local function seed()
  if not is_seeded then math.randomseed(next_seed()) end
  is_seeded = true
end

local protection = {__metatable = false}

function protection.__index(environment, name)
  local value = globals[name]
  if not value then error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2) end
  if name == "pcall" or name == "xpcall" then end_queueing() end
  if name == "math" then seed() end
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
    local frame = getinfo(level, "Sl")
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
  local chunk, problem = loadstring(source:sub(1, 2) == "#!" and "--" .. source or source, "@user_script")
  compiled[source] = chunk
  return problem
end

-- Returns whether the script succeeded (nil if it does not compile), its result or error text, the line of the
-- error, and the queue. Without `keys`, it only compiles.
function run(source, keys, arguments)
  local problem = compile(source)
  if problem or not keys then return not problem or nil, problem, nil, "" end
  local environment = {KEYS = keys, ARGV = arguments}
  environment._G = environment
  script, calls, version, line = compiled[source], earlier_calls[compiled[source]] or 0, 2, nil
  queue, queued, may_queue, is_seeded = {}, 0, true, false
  bulks, remembered = setmetatable({}, encoding), 0
  local succeeded, result = xpcall(setfenv(script, setmetatable(environment, protection)), describe)
  local is_joined, unsent = pcall(concat, queue, "", 1, queued)
  earlier_calls[script] = calls
  script, queue, bulks = nil, nil, nil -- They hold memory that the next script may need.
  if not is_joined then return false, "ERR not enough memory", nil, "" end
  if not succeeded and result == "not enough memory" then result = "ERR not enough memory" end
  return succeeded, result, line, unsent
end

return run, globals.cjson.null
