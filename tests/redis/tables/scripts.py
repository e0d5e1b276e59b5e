"""Scripts: conversions, errors, and the libraries."""

import hashlib
import random
import re

from compare import Command, Table, numbers
from support.wire import Reply


def each(line: str) -> list[str]:
    return line.split()


CALLS = [
    f"{before}{after}"
    for before in ("", "redis.setresp(3) ")
    for after in (
        "return redis.call(unpack(ARGV))",
        "return redis.pcall(unpack(ARGV))",
        "return cjson.encode({redis.pcall(unpack(ARGV))})",
        "return {pcall(redis.call, unpack(ARGV))}",
        "redis.call('SET', 'before', 1)\nlocal got = redis.call(unpack(ARGV))\nreturn type(got)",
        "return {xpcall(function() return redis.call(unpack(ARGV)) end, function(e) return e.err end)}",
    )
] + [f"#!lua{flags}\nreturn redis.call(unpack(ARGV))" for flags in ("", " flags=no-writes,allow-stale", " flags=")]

VALUES = [
    *each("nil true false 0 -3.9 127 128 -33 65536 -2^31 2^32 2^53 0.5 0.1 1e30 1/0 '' 'a/b' cjson.null type"),
    *each("{} {1,2,{3,'x'}} {1,nil,3} {[20]=1} {a={b={}}} {[1.5]=true} {[true]=1} {true,false} {1,a=2} KEYS ARGV"),
    *each("{ok='fine'} {err='bad'} {err=1} {double=1.5} {map={a=1}} {set={a=true}} {{err='x'},{ok='y'}}"),
    "{verbatim_string={format='txt',string='hi'}}",
    r"{ok='a\r\nb'}",
    r"'\0\1\n\127\255\"\\'",
    "('x'):rep(40)",
    "('x'):rep(300)",
]
USES = [
    "return %s",
    "redis.setresp(3) return %s",
    "return cjson.encode(%s)",
    "return cjson.decode(cjson.encode(%s))",
    "return cmsgpack.pack(%s)",
    "return {cmsgpack.unpack(cmsgpack.pack(%s, 7))}",
    "return {cmsgpack.unpack_one(cmsgpack.pack(%s, 7))}",
    "return redis.error_reply(%s)",
    "return redis.status_reply(%s)",
]

OTHERS = [
    "return {KEYS, ARGV}",
    "return +",
    "\n\nerror('x')",
    "error({err='OWN text'})",
    "error()",
    "x = 1",
    "return x",
    "redis.x = 1",
    "return (nil)[1]",
    "return redis.call()",
    "return redis.pcall('GET', {})",
    "return redis.call('INCRBY', 'string', 2^40)",
    "return redis.call('ECHO', -1.5)",
    "return {redis.sha1hex(''), redis.sha1hex(1), redis.replicate_commands(), redis.REPL_ALL}",
    "return redis.sha1hex()",
    "return redis.setresp(4)",
    "return redis.set_repl(redis.REPL_ALL)",
    "return redis.set_repl(9)",
    "return redis.log(redis.LOG_DEBUG, 'a')",
    "return redis.log(1)",
    "return redis.error_reply('-OWN text')",
    "return {pcall(error, {err='a'})}",
    "return {pcall(cjson.decode, '1')}",
    "return {pcall(function() return cjson.decode('x'), 1 end)}",
    "math.randomseed(#ARGV) return {math.random(100), math.random(-5, 5), tostring(math.random())}",
    "local t = {3, 1, 2} table.sort(t) table.insert(t, 1, 9) table.insert(t, 8) return {table.remove(t, 2), t}",
    "local t = {'b', 'c', 'a'} table.sort(t, function(a, b) return a > b end) return {table.remove(t), unpack(t, 2)}",
    "local f = coroutine.wrap(function(a) return coroutine.yield(a + 1) * 2 end) return {f(1), f(5)}",
    "return {loadstring('return KEYS[1], ...')(2), loadstring('+')}",
    "return {('ab'):rep(2), ('ab'):rep(-1), string.format('%5.2f %q', 1, 'a')}",
    *(f"#!{line}\nreturn 1" for line in ("js", "lua a=b", "lua flags=x", "lua flags=allow-oom,no-cluster")),
    "#!lua",
]
NAMED = ["return 1", "return redis.call('INCR', KEYS[1])"]
NAMES = [hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest() for text in NAMED]

SEARCHES = [
    "return {string.find(ARGV[1], ARGV[2], ARGV[3])}",
    "return {string.find(ARGV[1], ARGV[2], ARGV[3], true)}",
    "return {string.match(ARGV[1], ARGV[2], ARGV[3])}",
    "local t = {} for a, b in ARGV[1]:gmatch(ARGV[2]) do t[#t + 1] = {a, b} end return t",
    "return {ARGV[1]:gsub(ARGV[2], '<%0%%%1>', ARGV[3])}",
    "return {ARGV[1]:gsub(ARGV[2], '%2')}",
    "return {ARGV[1]:gsub(ARGV[2], {a = 'A', b = false, [1] = 5}, ARGV[3])}",
    "return {ARGV[1]:gsub(ARGV[2], function(a, b) return b end, ARGV[3])}",
]
PARTS = (
    r"a b . %a %d %s %W %p [ab] [^a] [a-c%d] []] [%]-] a*"
    r" .* .- b+ %w+ a? (a) (.-) (%w*) () %1 %b() %f[%w] ^ $ : - ( ) [ %"
)
PATTERNS = ["".join(random.Random(seed).choices(PARTS.split(), k=seed % 5)) for seed in range(600)]

BITS = """local a, b = ARGV[1], ARGV[2]
return {bit.tobit(a), bit.bnot(a), bit.bswap(a), bit.band(a, b), bit.bor(a, b, 1), bit.bxor(a, b), bit.lshift(a, b),
  bit.rshift(a, b), bit.arshift(a, b), bit.rol(a, b), bit.ror(a, b), bit.tohex(a), bit.tohex(a, b % 20 - 10)}"""
STRUCTS = [
    "local packed = struct.pack(unpack(ARGV)) return {packed, struct.unpack(ARGV[1], packed)}",
    "return {{struct.unpack(ARGV[1], '\\2abc\\0\\255\\254\\0\\0\\1xyz')}, struct.size(ARGV[1])}",
]


def normalize_errors(reply: Reply) -> Reply:
    """Normalizes error messages, including those that a script has caught."""
    # kv's errors are UTF-8, even if they quote other bytes.
    text = reply.text.decode(errors="replace").encode() if reply.kind == "-" else reply.text
    # Redis marks an error for its statistics, and 7.2 spells XREAD differently.
    text = text.replace(b'"ignore_error_stats_update":true,', b"").replace(b"Unbalanced XREAD", b"Unbalanced 'xread'")
    # Redis 7.0 has no XREAD of the last entry.
    text = text.replace(b"an ID, '+', or '$'", b"an ID or '$'")
    # Lua names a function as its caller does, and does not count a method's receiver; kv uses the function's own name.
    text = re.sub(rb"bad argument #\d+ to '\w+'", b"bad argument", text)
    return Reply(reply.kind, text, tuple(map(normalize_errors, reply.items)))


def normalize(command: Command, reply: Reply) -> Reply:
    return Reply(reply.kind) if command[1:] == [b"HELP"] else numbers(normalize_errors(reply))


def skips(command: Command) -> bool:
    # kv refuses an unclosed capture even if gsub does not use it, and refuses MULTI before it checks the arity.
    is_open = any(word.count(b"(") > word.count(b")") or word.endswith(b"(") for word in command[2:])
    return (is_open and b"{a = 'A'" in command[1]) or b"MULTI" in command[3:-1]


TABLE = Table(
    lines=[
        "(EVAL|EVAL|EVAL_RO) {call} 0 (GET|INCR|HGETALL|SMEMBERS|TYPE|LPOP|WATCH|NOPE|XLEN) (list|hash|string|none)",
        "(EVAL|EVAL|EVAL_RO) {call} 0 (SET {any} 1|ZSCORE zset a|ZRANGE zset 0 -1 WITHSCORES|XREAD STREAMS stream 0)",
        "EVAL {call} 0 (BLMPOP 0 1 (none|list) LEFT|EVAL x 0|SCRIPT FLUSH|MULTI|MGET string none|SMEMBERS none|PING)",
        "EVAL {value} 1 a b",
        "EVAL {value} 0",
        "(EVAL|EVAL_RO) {other} (0|1|1|2|-1|x) {any}...",
        "EVAL {other} 1 {any}",
        "EVAL {search} 0 {text} {pattern} [(1|2|0|-2|50)]",
        "EVAL {search} 0 {text} {pattern}",
        "EVAL {decode} 0 {json}",
        "EVAL {unpack} 0 {packed}",
        "EVAL {bits} 0 {number} {number}",
        "EVAL {struct} 0 {format} {number} {number} {number}",
        "(EVALSHA|EVALSHA_RO) {name} (1|1|0|5) {any}",
        "(SCRIPT LOAD {named}|EVAL {named} 1 {any}|SCRIPT LOAD {other})",
        "SCRIPT (EXISTS {name}...|EXISTS {name}|FLUSH [SYNC|ASYNC|x]|KILL|HELP)",
    ],
    words={
        "call": CALLS,
        "value": [use % value for use in USES for value in VALUES],
        "other": OTHERS,
        "named": NAMED,
        "name": [*NAMES * 3, NAMES[0].upper(), "0" * 40, "x"],
        "search": SEARCHES,
        "text": ["", "a", "aab", "abab ba", "bull:q:12", "f(a(b))c) ]-", "^a$", b"a\x00\xffb"],
        "pattern": PATTERNS,
        "decode": ["return cjson.encode(cjson.decode(ARGV[1]))", "return cjson.decode(ARGV[1])"],
        "json": [
            *each(r'{"a":[1,2.5e3,null,true]} [] {} "\u00e9\ud83d\ude00\n\/" -0.1 123456789012345678 +1 01 nan'),
            *each(r'{"a":} {"a"1} {1:2} {"a":1,} [1,] [1 "a "\x" "\ud83d" "\u12" tru - 1,2 [[1],[false]]'),
            "",
            ' { "a" : "b" , "c" : 1 } ',
        ],
        "unpack": ["return {cmsgpack.unpack(ARGV[1])}", "return {cmsgpack.unpack_limit(ARGV[1], 2, 1)}"],
        "packed": [
            bytes.fromhex(text)
            for text in (
                *each("01020304 ff d080 d1ff00 d3ffffffffffffff00 cdffff cf0000010000000000 ca3fc00000"),
                *each("c0 c2c3 93 c1"),
                *each("cb4278000000000000 d90161 da000161 dc000201a0 de0001a16101 9301c002 ddffffffff"),
            )
        ],
        "bits": [BITS],
        "number": ["0", "1", "-1", "5", "33", "255", "1.5", "2.5", "65536", "2147483648", "4294967297", "-300", "x"],
        "struct": STRUCTS,
        "format": ["bB", ">hH", "<i3I2", "lL", ">fd", "!4bi", "!bxd", "sc1", "Bc0", "c2 s", "i40", "!3b", "z", ""],
    },
    normalize=normalize,
    skips=skips,
    prelude=lambda _: [[b"SCRIPT", b"FLUSH"]],
)
