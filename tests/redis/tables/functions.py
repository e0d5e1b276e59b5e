"""FUNCTION and FCALL, and through them SELECT, INFO and the settings of cjson."""

import re

from compare import Command, Table
from support.wire import Reply

LIBRARY = """#!lua name=main
local function call(keys, arguments) return redis.call(arguments[1], unpack(keys)) end
redis.register_function('write', call)
redis.register_function{function_name='read', callback=call, description='reads', flags={'allow-stale', 'no-writes'}}
redis.register_function('run', function(_, arguments)
  return loadstring('local j = cjson.new() ' .. arguments[1], '=code')()
end)"""
OTHERS = [
    *(f"#!lua name=other\nredis.register_function('{name}', function() return 1 end)" for name in ("one", "read")),
    *("return 1", "#!lua", "#!lua\n", "#!js name=a\n", "#!lua name=a name=b\n", "#!lua x=1\n", "#!lua name=a-b\n"),
    *(f"#!lua name=main\n{code}" for code in ("", "(", "x = 1", "redis.register_function{flags={'x'}}")),
]
NUMBERS = "{0, 1, 100, 999.9, 1234.5678, -0.00012345, 0.000012345, 1e100}"
CODE = [
    *(f"return redis.pcall('SELECT', {number})" for number in ("0", "16", "'x'")),
    "return redis.call('INFO'):match('redis_version:%d') and redis.call('INFO', 'Replication'):match('role:%a+')",
    "return {redis.call('INFO', 'none'), redis.call('INFO', 'cluster'):match('cluster_enabled:%d')}",
    "return {('aB'):upper(), ('aB'):lower(), ('aB'):reverse(), string.rep(1, '2')}",
    "return {j.encode_max_depth(), j.encode_keep_buffer('off'), j.decode_invalid_numbers(), j.encode_sparse_array()}",
    *(f"j.encode_number_precision({digits}) return j.encode({NUMBERS})" for digits in (0, 1, 3, 13, 15)),
    *(f"j.encode_sparse_array({how}) return j.encode({{[12] = 1}})" for how in ("", "true", "nil, 0", "nil, 1, 12")),
    *(f"j.encode_invalid_numbers({how}) return j.encode({{1/0, -1/0}})" for how in ("true", "'null'", "'off'", "'x'")),
    *(f"j.decode_invalid_numbers(false) return j.decode('{text}')" for text in ("+1", "01", "-inf", "nan", "-0.5e1")),
    "j.encode_max_depth(1) return j.encode({{}})",
    "j.decode_max_depth(1) return j.decode('[[]]')",
]


def unordered(reply: Reply) -> Reply:
    """Sorts the lists of libraries and of functions."""
    items = tuple(map(unordered, reply.items))
    return Reply(reply.kind, reply.text, tuple(sorted(items)) if all(item.items for item in items) else items)


def normalize(command: Command, reply: Reply) -> Reply:
    """Servers differ in how they name the position of an error."""
    if reply.kind == "-":
        return Reply("-", re.sub(rb" script: .*|(code|user_function):\d+: ", b"", reply.text))
    return unordered(reply) if command[0] == b"FUNCTION" else reply


def skips(command: Command) -> bool:
    """Without REPLACE, loading the same source again succeeds here."""
    return command[1:2] == [b"LOAD"] and command[2:-1] != [b"REPLACE"]


TABLE = Table(
    lines=[
        "FUNCTION LOAD REPLACE {library}",
        "FUNCTION (DELETE other|STATS|KILL|LIST [WITHCODE] [LIBRARYNAME (M*|x)])",
        "(FCALL|FCALL_RO) (read|WRITE|one) (1|1|1|-1|3|x) {any} (GET|INCR|DEL)",
        *["FCALL run 0 {code}"] * 2,
    ],
    words={"library": [LIBRARY, *OTHERS], "code": CODE},
    normalize=normalize,
    skips=skips,
    prelude=lambda _: [[b"FUNCTION", b"FLUSH"], [b"FUNCTION", b"LOAD", LIBRARY.encode()]],
)
