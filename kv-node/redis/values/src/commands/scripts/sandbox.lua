-- Builds the global environment of scripts, once per Lua state. Scripts can access only the names listed here.
--
-- Shared tables are exposed through empty read-only proxies. Every function that catches errors, or loops in C where no
-- hook runs, calls `check`, which fails once the script has been aborted or has timed out.

local host = ...
local check, line, explain, step = host.check, host.line, host.explain, host.step
local error, pcall, xpcall, select, tonumber, type, unpack = error, pcall, xpcall, select, tonumber, type, unpack
local byte, sub, replace = string.byte, string.sub, string.gsub
local concat, insert, remove, sort = table.concat, table.insert, table.remove, table.sort
local create, resume = coroutine.create, coroutine.resume

-- The most elements that fit the memory limit. A table with holes may report any length.
local ELEMENTS_MAX = host.memory / 16
-- The number of bytes to compile between two timeout checks.
local PIECE = 1024
local READ_ONLY = "Attempt to modify a readonly table"

local world, behind = {}, {}

local function refuse()
  error(READ_ONLY, 2)
end

local function front(real)
  local empty = setmetatable({}, { __index = real, __newindex = refuse, __metatable = false })
  behind[empty] = real
  return empty
end

local globals = front(world)

local function text_of(value, at, name)
  if type(value) == "number" then return value .. "" end
  if type(value) == "string" then return value end
  error("bad argument #" .. at .. " to '" .. name .. "' (string expected, got " .. type(value) .. ")", 3)
end

-- Returns whether an index is small enough for a C loop to count up to it.
local function is_near(index, most)
  index = tonumber(index)
  return not index or (index >= -most and index <= most)
end

-- Compiling.

local function compile(text, name)
  if byte(text) == 27 then return nil, "binary chunks are not loaded" end
  local at = 1
  local function piece()
    check()
    at = at + PIECE
    return sub(text, at - PIECE, at - 1)
  end
  -- The parser does not anchor the name of the chunk, which a collection would free (CVE-2025-49844).
  collectgarbage("stop")
  local _, compiled, why = pcall(load, piece, name)
  collectgarbage("restart")
  check()
  if type(compiled) ~= "function" then
    -- The host must learn of a memory error that the script survives.
    explain(why or compiled)
    return nil, why or compiled
  end
  return setfenv(compiled, globals)
end

function world.loadstring(text, name)
  text = text_of(text, 1, "loadstring")
  return compile(text, name or text)
end

function world.load(reader, name)
  local pieces = {}
  for piece in function() return (reader()) end do
    if piece == "" then break end
    pieces[#pieces + 1] = piece
  end
  return compile(concat(pieces), name or "=(load)")
end

-- Catching errors. Each one goes to `explain`, where mlua raises a Rust panic again, so that no script can catch it.

local function caught(is_ok, ...)
  if is_ok then return true, ... end
  check()
  return false, (explain((...)))
end

function world.pcall(...)
  return caught(pcall(...))
end

-- The handler runs after the stack is unwound. Otherwise, for an error from the hook, it would run with hooks disabled.
local function handled(handler, is_ok, ...)
  if is_ok then return true, ... end
  check()
  local text, is_reply = explain((...))
  local problem = is_reply and { err = text } or (type((...)) == "table" and (...)) or text
  return false, (select(2, caught(pcall(handler, problem))))
end

function world.xpcall(body, handler)
  return handled(handler, pcall(body))
end

local function passed(is_ok, ...)
  if is_ok then return ... end
  error((...), 0)
end

-- A new coroutine restarts the instruction count, so many short ones would never trigger the hook.
function coroutine.create(body)
  check()
  return create(body)
end

function coroutine.resume(...)
  return caught(resume(...))
end

function coroutine.wrap(body)
  local thread = coroutine.create(body)
  return function(...) return passed(resume(thread, ...)) end
end

-- Tables.

function world.rawset(target, key, value)
  if behind[target] then error(READ_ONLY, 2) end
  return rawset(target, key, value)
end

function world.rawget(target, key)
  return rawget(behind[target] or target, key)
end

function world.unpack(list, first, last)
  if last == nil and type(list) == "table" then last = #list end
  if not (is_near(first, 2 ^ 29) and is_near(last, 2 ^ 29)) then error("too many results to unpack", 2) end
  return unpack(list, first, last)
end

local function before_shifting(list, position)
  if type(list) == "table" and not (#list <= ELEMENTS_MAX and is_near(position, ELEMENTS_MAX)) then
    error("position out of bounds", 3)
  end
end

function table.insert(list, ...)
  if behind[list] then error(READ_ONLY, 2) end
  if select("#", ...) > 1 then before_shifting(list, (...)) end
  insert(list, ...)
end

function table.remove(list, position)
  if position then before_shifting(list, position) end
  return remove(list, position)
end

local function is_less(one, other)
  return one < other
end

-- Every comparison passes through Lua, where the hook sees it.
function table.sort(list, order)
  sort(list, order and function(one, other) return order(one, other) end or is_less)
end

local function visit(visitor, ...)
  for key, value in ... do
    local result = visitor(key, value)
    if result ~= nil then return result end
  end
end

function table.foreach(list, visitor) return visit(visitor, pairs(list)) end
function table.foreachi(list, visitor) return visit(visitor, ipairs(list)) end

-- The collector's settings would outlast the script.
function world.collectgarbage(option)
  check()
  if option == nil or option == "collect" or option == "count" or option == "step" then
    return collectgarbage(option)
  end
  return 0
end

-- Strings. `step` returns the start, end and captures of the next match.

function string.gmatch(text, pattern)
  text, pattern = text_of(text, 1, "gmatch"), text_of(pattern, 2, "gmatch")
  if byte(pattern) == 94 then pattern = "%" .. pattern end
  local at = 1
  local function found(first, last, ...)
    if not first then return end
    at = (last < first and first or last) + 1
    return ...
  end
  return function() return found(step(text, pattern, at)) end
end

function string.gsub(text, pattern, with, most)
  if type(with) ~= "function" and type(with) ~= "table" then return replace(text, pattern, with, most) end
  if most ~= nil and not tonumber(most) then
    error("bad argument #4 to 'gsub' (number expected, got " .. type(most) .. ")", 2)
  end
  text, pattern, most = text_of(text, 1, "gsub"), text_of(pattern, 2, "gsub"), tonumber(most) or math.huge
  if byte(pattern) == 94 and most > 1 then most = 1 end
  local pieces, count, copied, at = {}, 0, 0, 1
  local function found(first, last, ...)
    if not first then return false end
    local new
    if type(with) == "table" then new = with[(...)] else new = with(...) end
    if new and type(new) ~= "string" and type(new) ~= "number" then
      error("invalid replacement value (a " .. type(new) .. ")", 3)
    end
    pieces[#pieces + 1] = sub(text, copied + 1, first - 1)
    pieces[#pieces + 1] = new or sub(text, first, last)
    copied, at = last, (last < first and first or last) + 1
    return true
  end
  while count + 1 <= most and found(step(text, pattern, at)) do count = count + 1 end
  return concat(pieces) .. sub(text, copied + 1), count
end

string.gfind, string.dump = string.gmatch, nil

-- The global environment.

for _, name in ipairs({
  "_VERSION", "assert", "error", "gcinfo", "getmetatable", "ipairs", "next", "pairs", "rawequal", "select",
  "setmetatable", "tonumber", "tostring", "type",
}) do
  world[name] = _G[name]
end
for _, name in ipairs({ "bit", "cjson", "cmsgpack", "coroutine", "math", "os", "redis", "string", "struct", "table" }) do
  world[name] = front(_G[name])
end
world._G = globals
-- Valkey's name for the library.
world.server = world.redis
getmetatable("").__metatable = front({ __index = world.string })
setmetatable(world, {
  __index = function(_, name)
    error("Script attempted to access nonexistent global variable '" .. text_of(name, 2, "__index") .. "'", 2)
  end,
})

local failed_at

local function note_line(problem)
  failed_at = line()
  return problem
end

-- Runs the top level of a function library, which cannot call commands.
local function open(library, register)
  redis.call, redis.pcall, redis.register_function = nil, nil, register
  local is_ok, problem = xpcall(library, note_line)
  redis.register_function = nil
  return is_ok, problem
end

-- Returns whether a library's top level succeeded, its error, and the named arguments of each registration.
local function list(library)
  local registrations = {}
  local is_ok, problem = open(library, function(...)
    local named = {}
    if select("#", ...) == 2 then
      named.function_name, named.callback = ...
    elseif select("#", ...) == 1 and type((...)) == "table" then
      for name, value in pairs((...)) do named[name] = value end
    else
      error("redis.register_function takes a name and a function, or one table of named arguments", 2)
    end
    registrations[#registrations + 1] = named
  end)
  return is_ok, problem, registrations
end

-- Returns whether a library has a function, and the function or an error. The top level runs for every call, so that
-- the library's local variables carry nothing from one caller to the next.
local function find(library, wanted)
  local found
  local is_ok, problem = open(library, function(name, callback)
    if type(name) == "table" then name, callback = name.function_name, name.callback end
    if name == wanted then found = callback end
  end)
  if not is_ok then return false, problem end
  return found ~= nil, found or "the library did not register the same functions as when it was loaded"
end

-- Runs a script, or the named function of a library. Returns whether it succeeded, its result or error, and the line of
-- the error.
local function run(code, keys, arguments, call, protected_call, function_name)
  failed_at = nil
  if function_name then
    local is_found, found = find(code, function_name)
    if not is_found then return false, found, failed_at end
    code = function() return found(keys, arguments) end
  else
    world.KEYS, world.ARGV = keys, arguments
  end
  redis.call, redis.pcall = call, protected_call
  local is_ok, result = xpcall(code, note_line)
  world.KEYS, world.ARGV = nil, nil
  return is_ok, result, failed_at
end

return compile, run, list
