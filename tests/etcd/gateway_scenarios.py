"""The scenarios of the JSON gateway. As in etcd_scenarios.py, they state no expected response.

The transcript omits the texts of the JSON parser's own errors.
"""

import json
from collections.abc import Mapping
from contextlib import closing
from functools import partial

from etcd_api import ALL_KEYS, Message, Responses
from etcd_json import JsonCall, lines
from etcd_scenarios import HOUR, MEBIBYTE, ROUND_STEPS, put
from etcd_session import Scenario, Session, Watcher
from nodes import Json
from request_generator import Generator
from transcript import IGNORED_FIELDS, render

INVALID_ARGUMENT = 3
RESOURCE_EXHAUSTED = 8
# JSON values, valid or not, for fields of each type.
INTEGERS = """1 "1" -1 "-1" -0 1.0 "1.0" 1e0 "1e0" 0.1e1 20E-1 1.5 "1.5" 1e30 01 "01" +1 "+1" "0x1" "" "one" NaN
    9223372036854775807 9223372036854775808 "9223372036854775808" -9223372036854775809 "\\u00201" true null [] [1] {}"""
BOOLEANS = 'true false "true" 1 0 null True [] {}'
ENUMS = '"DESCEND" "descend" "UNKNOWN" "" 2 "2" 2.0 2.5 9 -1 2147483648 true null [] {}'
BYTES = r'"YQ==" "YQ" "YQ=" "YQ===" "YR==" "Y" "\u0059Q==" "+/8=" "-_8=" "+_8" "\/w==" "é" "!!!!" "" 1 null [97] {}'
DOCUMENTS = [
    *b'{} [] null 1 "a" true { } {"key" {"key": {"key":"YQ== {"key":"YQ==" {"key":"YQ==",} {key:"YQ=="}'.split(),
    *(b"", b" \n", b"key=a", b"{'key':'YQ=='}", b'[{"key":"YQ=="}]', b'\xef\xbb\xbf{"key":"YQ=="}', b"\0"),
    b' \r\n\t{ "key" : "YQ==" } \n',
    b'{"key":"YQ=="}{"key":"Yg=="}',
    b'{"key":"YQ=="} and more',
    b'{"key":"YQ==","key":"Yg=="}',
    b'{"key":"YQ==","range_end":"Yg==","rangeEnd":"Yw=="}',
    b'{"Key":"YQ=="}',
    b'{"\\u006bey":"YQ=="}',
    b'{"key":"YQ==","other":1,"other":{"a":[{}]}}',
    b'{"key":"YQ==","other":[1,]}',
    b'{"key":"YQ==","other":' + b"[" * 100 + b"]" * 100 + b"}",
]
TRANSACTIONS = [
    *b'{"success":null} {"success":{}} {"success":[null]} {"success":[[]]} {"success":[{}]} {"compare":[1]}'.split(),
    b'{"success":[{"request_put":null}]}',
    b'{"success":[{"request_put":{"key":"YQ=="},"request_range":{"key":"YQ=="}}]}',
    b'{"success":[{"request_put":null,"requestRange":{"key":"YQ=="}}]}',
    b'{"compare":[{"key":"YQ==","version":1,"mod_revision":1}]}',
    b'{"compare":[{"key":"YQ==","target":"CREATE","createRevision":0}],"failure":[{"request_txn":{}}]}',
    b'{"success":[{"request_txn":' * 30 + b"{}" + b"}]}" * 30,
]


def comparable(members: Json) -> Json:
    """Replaces the values that depend on the server by their types."""
    hidden = set(IGNORED_FIELDS)
    if members.get("code") in (INVALID_ARGUMENT, RESOURCE_EXHAUSTED) and "etcdserver:" not in members["message"]:
        hidden.add("message")
    return {name: type(value).__name__ if name in hidden else value for name, value in sorted(members.items())}


def exchange(
    session: Session, path: str, body: bytes, verb: str = "POST", headers: Mapping[str, str] | None = None
) -> None:
    """Records the status and the JSON of the response to a literal request."""
    with closing(session.gateway().request(path, body, verb, headers)) as connection:
        response = connection.getresponse()
        parts = list(lines(response)) if path.endswith("keepalive") else [response.read()]
    parsed = [json.loads(part, object_hook=comparable) for part in parts if part]
    content_type = response.getheader("Content-Type") if parsed else ""
    session.transcript.requests += 1
    session.transcript.covered.add(f"HTTP {response.status}")
    request = f"{verb} {path} {list(headers or [])} {body[:200]!r}"
    session.transcript.add(request, f"{response.status} {content_type} {parsed}")


def json_syntax(session: Session) -> None:
    session.call("Txn", success=[put(key, key) for key in (b"a", b"b", b"c", b"\xfb\xff", b"\xff")])
    for name, values in {"limit": INTEGERS, "keysOnly": BOOLEANS, "sort_order": ENUMS}.items():
        for value in values.split():
            exchange(session, "/v3/kv/range", f'{{"key":"YQ==","range_end":"ZA==","{name}":{value}}}'.encode())
    for value in BYTES.split():
        exchange(session, "/v3/kv/range", f'{{"key":{value}}}'.encode())
    for body in DOCUMENTS:
        exchange(session, "/v3/kv/range", body)
    for body in TRANSACTIONS:
        exchange(session, "/v3/kv/txn", body)
    # A double cannot hold the first id. Lua's cjson prints large numbers like the second.
    for lease in (b"9007199254740993", b"1.2345678901234e+15"):
        exchange(session, "/v3/lease/grant", b'{"ID":%s,"TTL":3600}' % lease)
    session.call("Range", **ALL_KEYS)


def json_routes(session: Session) -> None:
    body = b'{"key":"YQ=="}'
    for path in ("kv/put", "kv/put?value=Yg==", "kv/range", "kv/range/", "kv/Range", "kv", "", "kv/rangestream"):
        exchange(session, f"/v3/{path}", body)
    for verb in ("GET", "PUT", "DELETE"):
        exchange(session, "/v3/kv/put", body, verb)
    for media_type in ("application/json; charset=utf-8", "application/x-www-form-urlencoded", "text/plain"):
        exchange(session, "/v3/kv/range", body, headers={"Content-Type": media_type, "Accept": "*/*"})
    chunked = b"".join(b"1\r\n%c\r\n" % byte for byte in body) + b"0\r\n\r\n"
    exchange(session, "/v3/kv/range", chunked, headers={"Transfer-Encoding": "chunked"})
    exchange(session, "/v3/kv/range", body, headers={"Expect": "100-continue"})
    for path in ("maintenance/alarm", "lease/leases", "election/resign", "election/leader"):
        exchange(session, f"/v3/{path}", b"")
    exchange(session, "/v3/auth/authenticate", b'{"name":"root","password":"secret"}')
    for size in (2_000_000, 2_400_000, 3_000_000):
        exchange(session, "/v3/kv/put", b'{"key":"YQ==","value":"%s"}' % (b"A" * size))
    session.json_seed = 0
    session.call("AuthStatus")
    session.call("Range", **ALL_KEYS)


def record_events(session: Session, stream: Responses, count: int) -> None:
    events: list[Message] = []
    while len(events) < count:
        events += stream.receive().events
    session.transcript.events += count
    session.transcript.add("events as JSON", render(events))


def json_streams(session: Session) -> None:
    session.json_seed = 0
    session.call("LeaseGrant", ID=1, TTL=HOUR)
    for body in (b'{"ID":1}', b'{"ID":1}{"ID":"2"}\n {"ID":1}\n', b"{}", b""):
        exchange(session, "/v3/lease/keepalive", body)

    watch = session.start("Watch", create_request={**ALL_KEYS, "prev_kv": True})
    session.receive(watch)
    for size in (0, 1500, 3000, 70_000, MEBIBYTE):
        session.call("Put", key=b"a", value=bytes(size), lease=1)
        session.receive(watch)
    session.call("LeaseRevoke", ID=1)
    session.receive(watch)

    requests = [
        {"create_request": {"key": "YQ==", "watch_id": 7}},
        {"createRequest": {"key": "YQ==", "watchId": "7"}},
        {"create_request": {"key": "YQ==", "filters": ["NOPUT", "UNKNOWN"]}},
        {"cancel_request": {"watch_id": "7"}},
    ]
    connection = session.gateway().request("/v3/watch", "\n".join(map(json.dumps, requests)).encode())
    watch = session.streams.enter_context(closing(JsonCall("Watch", connection)))
    for _ in requests:
        session.receive(watch)
    session.call("Put", key=b"a")
    session.call("DeleteRange", key=b"a")
    session.receive(watch)

    session.call("Compact", revision=session.revision)
    for fields in ({"start_revision": 1}, {"progress_notify": True}):
        watch = session.start("Watch", create_request={"key": b"a", **fields})
        session.receive(watch)
        session.receive(watch)


def generated_json(seed: int, rounds: int, session: Session) -> None:
    session.json_seed = seed
    generator = Generator(session, seed)
    for _ in range(rounds):
        generator.run_round(ROUND_STEPS)
        for _ in range(4):
            # etcd reads no progress request after its first response, so a gRPC watch counts the events.
            fields, twin = generator.watch(), Watcher(session)
            twin.create(**fields)
            with closing(session.start("Watch", create_request=fields)) as stream:
                session.receive(stream)
                for _ in range(5):
                    session.call("Txn", **generator.txn(1, may_write=True))
                before = session.transcript.events
                twin.finish()
                record_events(session, stream, session.transcript.events - before)


RECORDED: dict[str, Scenario] = {
    **{scenario.__name__: scenario for scenario in (json_syntax, json_routes, json_streams)},
    "json_seed": partial(generated_json, 0, 2),
}
