"""What is wrong with an argument is said at once, and nothing of it is sent."""

import math
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

import kv_client as kv
from fakes import Fake, dead_address
from kv_client._options import endpoints, is_here

NONE: Any = None
WORD: Any = "soon"


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ([], "at least one"),
        (" , ", "at least one"),
        (None, "must be a list"),
        ("http://localhost:1", "URL"),
        ("https://ann:secret@localhost:1", "^(?!.*secret).*URL"),
        ("localhost", "no port"),
        ("[::1]", "no port"),
        ("localhost:70000", "65535"),
        ("::1:1", "brackets"),
        ("127.0.0.256:1", "invalid IPv4 address"),
    ],
)
def test_endpoints_that_are_none_are_refused(given: list[str] | str, said: str) -> None:
    with pytest.raises(kv.InvalidRequestError, match=said):
        kv.Client(given)


def test_endpoints_are_taken_as_variables_hold_them() -> None:
    assert endpoints([" a:1, [::1]:2,", "a:1"]) == ["a:1", "[::1]:2"]


def test_only_loopback_counts_as_this_machine() -> None:
    assert all(map(is_here, ["localhost:1", "127.3.2.1:1", "[::1]:1"]))
    assert not any(map(is_here, ["localhost.example:1", "192.0.2.1:1"]))


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"timeout": 0}, "timeout: must be above 0"),
        ({"connect_timeout": -1}, "connect_timeout"),
        ({"compression": "off"}, "compression: must be bool"),
        ({"hooks": [print]}, "hooks: must be Hook"),
        ({"user": "ann"}, "password"),
        ({"token": "top\nsecret"}, "^(?!.*secret).*token"),
        ({"tls": kv.Tls("ca.pem")}, "not its name"),
        ({"tls": kv.Tls("sha256:" + "ab" * 32)}, "fingerprint.*--show SECRET_FILE --certificate > ca.pem"),
        ({"tls": kv.Tls(key="secret")}, "must be set together"),
    ],
)
def test_options_that_cannot_work_are_refused(options: dict[str, Any], said: str) -> None:
    with pytest.raises(ValueError, match=said):
        kv.AsyncClient(dead_address(), **options)


@pytest.mark.parametrize("kind", [kv.Client, kv.AsyncClient])
def test_a_watch_has_to_be_told_whether_it_is_of_a_key_or_a_prefix(kind: Callable[[str], Any]) -> None:
    with pytest.raises(TypeError, match="positional"):
        kind(dead_address()).watch("stock:")


def test_no_repr_shows_a_secret() -> None:
    client = kv.Client(dead_address(), user="ann", password="secret")
    assert "secret" not in repr([client, vars(client), vars(client._handle), kv.Tls(key="secret")])


def test_bad_calls_name_their_fault_and_disturb_no_others(fake: Fake, client: kv.Client) -> None:
    async def not_blocking(_: kv.Transaction) -> None:
        pass

    calls: dict[str, Callable[[], object]] = {
        "key: must be str or bytes, not NoneType": lambda: client.get(NONE),
        "key: is empty": lambda: client.delete(""),
        "key: has 4097 bytes, at most 4096": lambda: client.get("k" * 4097),
        "key: cannot be encoded as UTF-8": lambda: client.get("\ud800"),
        "value: has 1572865 bytes, at most 1048576 .* 1572864 in": lambda: client.put("a", bytes(3 * 2**19 + 1)),
        "at most 8388608": lambda: client.batch(kv.Put(str(key), bytes(2**20)) for key in range(9)),
        "timeout: must be above 0": lambda: client.get("a", timeout=timedelta(0)),
        "timeout: .* is nan": lambda: client.get("a", timeout=math.nan),
        "ttl: must be seconds": lambda: client.put("a", "", ttl=WORD),
        "ttl: cannot be combined with a lease": lambda: client.put("a", "", ttl=1, lease=7),
        "keys: must be a list": lambda: client.get_many("ab"),
        "read: must be": lambda: client.get("a", read=WORD),
        "set exactly one of": lambda: client.compare_and_set(kv.Condition("a"), ""),
        "version: must be between": lambda: client.compare_and_set(kv.Condition("a", version=-1), ""),
        "at least one operation": lambda: client.batch([]),
        "page_size: must be between 1 and 10000": lambda: client.scan(page_size=0),
        "prefix: cannot be combined": lambda: client.scan("a", start="b"),
        "after: is not a valid watch position": lambda: client.watch(after=b"\xff"),
        "after_version: must be between 1": lambda: client.watch(after_version=0),
        "after_version: cannot be combined": lambda: client.watch(after_version=1, after=b"a"),
        "has no prefix": lambda: client.delete_prefix(""),
        "call delete_all": lambda: client.delete_range("", ""),
        "end: must be str or bytes": lambda: client.delete_range("a", NONE),
        "end: must come after": lambda: client.delete_range("b", "a"),
        "delta: must be between": lambda: client.increment("a", 1 << 63),
        "name: .* braces": lambda: client.consumer("a}"),
        "partitions: must be between": lambda: client.consumer("a", partitions=257),
        "mode: must be": lambda: client.lock("a", mode=WORD),
        "needs an AsyncClient": lambda: client.transaction(not_blocking),
        "has ended": lambda: client.transaction(lambda run: run).put("a", ""),
    }
    for said, call in calls.items():
        with pytest.raises(kv.InvalidRequestError, match=said):
            call()
    assert fake.sent() == []
    client.put(bytearray(b"a"), memoryview(b"1"))
    assert [entry.value for entry in client.scan()] == [b"1"]
