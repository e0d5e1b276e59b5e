"""The scenarios of passwords and permissions, for stores with the users of stores.py. They state no expected response.

Other users' leases and the administrative methods are cases of test_service_differences.py.
"""

from functools import partial

from etcd_api import ALL_KEYS, Message
from etcd_scenarios import HOUR, delete, put, read, txn
from etcd_session import Scenario, Session, Watcher, over_json
from gateway_scenarios import exchange
from request_generator import Fields, Generator, selects
from stores import PASSWORD

# A valid request for each method whose successful response is comparable.
REQUESTS: dict[str, Fields] = {
    "LeaseGrant": {"ID": 1, "TTL": HOUR},
    "Put": {"key": b"a", "lease": 1},
    "Range": {"key": b"a"},
    "RangeStream": {"key": b"a"},
    "Txn": {"success": [read(b"a")]},
    "LeaseKeepAlive": {"ID": 1},
    "LeaseTimeToLive": {"ID": 1, "keys": True},
    "LeaseLeases": {},
    "DeleteRange": {"key": b"a"},
    "LeaseRevoke": {"ID": 1},
    "Alarm": {},
    "AuthStatus": {},
}


def login(session: Session, name: str, password: str = PASSWORD) -> str:
    """Records the attempt, and returns the token, or an empty string."""
    response = session.call("Authenticate", name=name, password=password)
    return str(response.token) if response else ""


def try_watch(session: Session, **fields: object) -> None:
    watch = session.start("Watch", create_request=fields)

    def receive() -> Message:
        response = watch.receive()
        if response.cancel_reason.endswith(("user name is empty", "invalid auth token")):
            # kv omits it: test_service_differences.py.
            response.header.ClearField("revision")
        return response

    session.record("response of Watch", "Watch", receive)
    watch.close()


def passwords(session: Session) -> None:
    session.token = ""
    for user, password in [("root", "wrong"), ("root", ""), ("ROOT", PASSWORD), ("", ""), ("unknown", PASSWORD)]:
        login(session, user, password)
    for token in ("", "invalid"):
        session.token = token
        for method in (*REQUESTS, "Status", "MemberList", "Defragment", "Compact"):
            session.call(method, **REQUESTS.get(method, {}))
        try_watch(session, key=b"a")
        use_locks(session, b"a")
    # A client that renews its token still sends the old one.
    session.token = login(session, "writer")
    for method, fields in REQUESTS.items():
        session.call(method, **fields)
    session.call("LeaseGrant", ID=1, TTL=HOUR)
    for name in (b"a", b"b", b"c"):
        use_locks(session, name)


def use_locks(session: Session, name: bytes) -> None:
    leader = {"name": name, "key": name + b"/1", "rev": session.revision + 1, "lease": 1}
    session.call("Campaign", name=name, lease=1)
    session.call("Proclaim", leader=leader, value=b"1")
    session.call("Leader", name=name)
    session.call("Resign", leader=leader)
    session.call("Lock", name=name, lease=1)
    session.call("Unlock", key=leader["key"])


def tokens(session: Session) -> None:
    """The places of a token, and the changes that affect it. No other scenario has the user `temporary`."""
    store, session.token = session.store, ""
    token = login(session, "temporary")
    for name, scheme in [("token", ""), ("authorization", ""), ("authorization", "Bearer "), ("other", "")]:
        client = store.clients[0].with_token(scheme + token, name)
        session.record(f"Range with {name}: {scheme}", "Range", partial(client.call, "Range", key=b"a"))
    for name in ("Authorization", "Grpc-Metadata-Token", "Grpc-Metadata-Authorization"):
        exchange(session, "/v3/kv/range", b'{"key":"YQ=="}', headers={name: token})

    def use(token: str) -> None:
        session.token = token
        session.call("Put", key=b"a")
        session.call("Range", key=b"a")
        try_watch(session, key=b"a")

    second = login(session, "temporary")
    use(token)
    store.manage(kv="user update temporary --remove-role=temporary", etcd="user revoke-role temporary temporary")
    use(token)
    store.manage(kv="user update temporary --add-role=reader", etcd="user grant-role temporary reader")
    use(second)
    store.set_password("temporary", "another-pässword")
    use(token)
    login(session, "temporary")
    use(login(session, "temporary", "another-pässword"))
    store.manage(kv="user delete temporary", etcd="user delete temporary")
    use(session.token)
    login(session, "temporary", "another-pässword")


def permissions(session: Session) -> None:
    """Each kind of access by each user, at the bounds of the grants."""
    ranges = [(b"a", b""), (b"b", b""), (b"c", b""), (b"a", b"b"), (b"a", b"b\0"), (b"a", b"c\0"), (b"a", b"\0")]
    for user in ("writer", "reader", "blind", "nobody"):
        session.token = login(session, user)
        for key, end in ranges:
            session.call("Range", key=key, range_end=end, count_only=True)
            session.call("DeleteRange", key=key, range_end=end)
            session.call("Txn", compare=[{"key": key, "range_end": end}])
            session.call("Txn", failure=[txn(delete(key, end))])
        try_watch(session, key=b"a")
        for key in (b"a", b"b"):
            session.call("Put", key=key)
            session.call("Put", key=key, prev_kv=True)
            session.call("Put", key=key, ignore_value=True)
            session.call("Txn", success=[put(b"aa")], failure=[put(key, prev_kv=True)])
        session.call("Compact", revision=1)

    # A refused watch leaves the other watches of its stream alone.
    session.token = login(session, "writer")
    watcher = Watcher(session)
    for key, end in ranges:
        watcher.create(key=key, range_end=end)
    session.call("Put", key=b"a")
    watcher.finish()


class GrantedGenerator(Generator):
    """Prefers the keys that the limited users may access. Uses no leases, empty ranges or keys of native locks."""

    def key(self) -> bytes:
        return (
            self.random.choice([b"a", b"a\0", b"a\0b", b"a\xff"])
            if self.chance(80)
            else super().key().removeprefix(b"lock:")
        )

    def selection(self, single_percent: int) -> Fields:
        fields = super().selection(single_percent)
        if self.chance(70):
            fields = {"key": self.key(), "range_end": b"" if self.chance(single_percent) else b"b"}
        return fields if selects(fields, fields["key"]) else {"key": self.key()}

    def lease(self) -> int:
        return 0


def generated_permissions(seed: int, rounds: int, session: Session) -> None:
    generator = GrantedGenerator(session, seed)
    logins = [login(session, user) for user in ("root", "writer", "reader", "blind")]
    for _ in range(rounds):
        session.token = generator.random.choice(logins)
        session.json_seed = generator.random.choice([None, None, seed])
        session.call("Put", **generator.put())
        session.call("Range", **generator.range())
        session.call("RangeStream", **generator.range_stream())
        session.call("Txn", **generator.txn(2, may_write=generator.chance(70)))
        session.call("DeleteRange", **generator.delete())
        # kv delays the refusal of a stream's only watch.
        if generator.chance(20):
            try_watch(session, **generator.selection(30))
    session.token = logins[0]
    session.call("Range", **ALL_KEYS)


RECORDED: dict[str, Scenario] = {
    **{scenario.__name__: scenario for scenario in (passwords, tokens, permissions)},
    "json_passwords": partial(over_json, 0, passwords),
    "permissions_seed": partial(generated_permissions, 0, 30),
}
