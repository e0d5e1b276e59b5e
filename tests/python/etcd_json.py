"""A client of etcd's JSON gateway that varies the spelling of its requests, and sees the chunks of a response."""

import base64
import http.client
import json
import queue
import random
import socket
import ssl
import threading
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass

import grpc
from google.protobuf import json_format

from etcd_api import METHODS, Message, Responses, StatusError, decode_response, request_of
from nodes import Json
from tiers import HANG_SECONDS

PATHS = {
    **{name: [f"kv/{name.lower()}"] for name in ("Range", "Put", "DeleteRange", "Txn")},
    "Compact": ["kv/compaction"],
    "Watch": ["watch"],
    "LeaseGrant": ["lease/grant"],
    "LeaseKeepAlive": ["lease/keepalive"],
    "LeaseRevoke": ["lease/revoke", "kv/lease/revoke"],
    "LeaseTimeToLive": ["lease/timetolive", "kv/lease/timetolive"],
    "LeaseLeases": ["lease/leases", "kv/lease/leases"],
    "MemberList": ["cluster/member/list"],
    **{name: [f"maintenance/{name.lower()}"] for name in ("Alarm", "Status", "Defragment")},
    "Authenticate": ["auth/authenticate"],
    "AuthStatus": ["auth/status"],
    **{name: [f"lock/{name.lower()}"] for name in ("Lock", "Unlock")},
    **{name: [f"election/{name.lower()}"] for name in ("Campaign", "Proclaim", "Leader", "Observe", "Resign")},
}
CODE_NAMES = {code.value[0]: code.name for code in grpc.StatusCode}


def spell_value(field: Message, value: Message, choices: random.Random) -> object:
    if field.message_type:
        return spell(value, choices)
    if field.enum_type:
        known = field.enum_type.values_by_number.get(value)
        return choices.choice([value, known.name]) if known else value
    if isinstance(value, bytes):
        text = choices.choice([base64.b64encode(value), base64.urlsafe_b64encode(value)]).decode()
        return choices.choice([text, text.rstrip("=")])
    return value if isinstance(value, bool | str) else choices.choice([value, str(value)])


def spell(message: Message, choices: random.Random) -> Json:
    """Draws one of the JSON objects that mean this message."""
    members: list[tuple[str, object]] = []
    present = dict(message.ListFields())
    for field in message.DESCRIPTOR.fields:
        name, value = choices.choice([field.name, field.json_name]), getattr(message, field.name)
        if field not in present and choices.random() < 0.8:
            continue
        if field not in present and (field.has_presence or choices.random() < 0.5):
            members.append((name, None))
        elif field.is_repeated:
            members.append((name, [spell_value(field, item, choices) for item in value]))
        else:
            members.append((name, spell_value(field, value, choices)))
    if choices.random() < 0.1:
        members.append(("unknown", {"key": [1.5, None, "é"]}))
    choices.shuffle(members)
    return dict(members)


def parse(method: str, status: int, body: Json) -> Message:
    """Returns the response or raises its error. The JSON must be canonical, so equal messages imply equal JSON."""
    if METHODS[method].server_streaming:
        ((kind, body),) = body.items()
        assert kind == ("error" if "code" in body else "result"), (kind, body)
    if status != 200 or "code" in body:
        assert body.keys() == {"code", "message"}, body
        raise StatusError(f"HTTP {status} {CODE_NAMES[body['code']]}", body["message"])
    response = json_format.ParseDict(body, decode_response(method, b""))
    canonical = json_format.MessageToDict(response, preserving_proto_field_name=True)
    assert json.dumps(body, sort_keys=True) == json.dumps(canonical, sort_keys=True), body
    return response


def chunks(response: http.client.HTTPResponse) -> Iterator[bytes]:
    if not response.chunked:
        yield response.read()
        return
    while size := int(response.fp.readline(), 16):
        yield response.fp.read(size + 2)[:size]


def lines(response: http.client.HTTPResponse) -> Iterator[bytes]:
    """The messages of a stream. Each must fill one chunk, because some clients parse every chunk by itself."""
    is_line_open = False
    for chunk in chunks(response):
        # etcd sends the line feed after a large message in a chunk of its own.
        assert (chunk == b"\n") == is_line_open and b"\n" not in chunk[:-1], chunk[:200]
        is_line_open = not chunk.endswith(b"\n")
        if chunk != b"\n":
            yield chunk


def messages(method: str, connection: http.client.HTTPConnection) -> Iterator[Message]:
    with connection.getresponse() as response:
        assert response.getheader("Content-Type") == "application/json", response.getheaders()
        for body in lines(response) if METHODS[method].server_streaming else [response.read()]:
            yield parse(method, response.status, json.loads(body))


class JsonCall(Responses):
    """A request whose responses are read in the background."""

    def __init__(self, method: str, connection: http.client.HTTPConnection) -> None:
        """Takes a connection on which the request was sent."""
        self.method = method
        self.responses = queue.SimpleQueue()
        self.connection = connection
        self.socket = connection.sock
        self.socket.settimeout(None)
        self.reader = threading.Thread(target=self.read_all, daemon=True)
        self.reader.start()

    def read_all(self) -> None:
        try:
            for response in messages(self.method, self.connection):
                self.responses.put(response.SerializeToString())
            self.responses.put(StatusError("OK", "the server ended the stream"))
        except Exception as error:
            self.responses.put(error)

    def close(self) -> None:
        with suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)
        self.reader.join()
        self.connection.close()


@dataclass
class Gateway:
    """Sends each request on a new connection. Its spelling depends only on the seed and on the request."""

    address: str
    tls: ssl.SSLContext | None = None
    token: str = ""
    seed: int = 0

    def request(
        self, path: str, body: bytes, verb: str = "POST", headers: Mapping[str, str] | None = None
    ) -> http.client.HTTPConnection:
        connection = (
            http.client.HTTPSConnection(self.address, timeout=HANG_SECONDS, context=self.tls)
            if self.tls
            else http.client.HTTPConnection(self.address, timeout=HANG_SECONDS)
        )
        credentials = {"Authorization": self.token} if self.token else {}
        connection.request(verb, path, body, {**credentials, **(headers or {})})
        return connection

    def encode(self, method: str, request: Message) -> tuple[str, bytes]:
        """Returns the path and the body."""
        choices = random.Random(b"%d " % self.seed + request.SerializeToString(deterministic=True))
        path = f"/{choices.choice(['v3', 'v3', 'v3beta'])}/{choices.choice(PATHS[method])}"
        return path, json.dumps(spell(request, choices), indent=choices.choice([None, 1])).encode()

    def send(self, method: str, request: Message) -> list[Message]:
        with closing(self.request(*self.encode(method, request))) as connection:
            return list(messages(method, connection))

    def call(self, method: str, **fields: object) -> Message:
        (response,) = self.send(method, request_of(method, **fields))
        return response

    def start(self, method: str, **fields: object) -> Responses:
        return JsonCall(method, self.request(*self.encode(method, request_of(method, **fields))))
