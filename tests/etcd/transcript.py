"""The requests and responses of a scenario as comparable text, and the recordings of a real etcd's responses."""

import json
import lzma
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path

from etcd_api import Message
from stores import ETCD_VERSION

RECORDINGS = Path(__file__).with_name("recordings") / f"etcd-{ETCD_VERSION}.json.xz"
IGNORED_FIELDS = {"cluster_id", "member_id", "raft_term", "token", "authRevision"}
# Longer values and lists are represented by their hashes.
SHOWN_BYTES_MAX = 40
SHOWN_ITEMS_MAX = 40

# For each request, its checksum and its response.
Recording = list[tuple[int, str]]


def render(value: Message) -> str:
    """Formats a message or a field. Unlike protobuf's text format, the result is the same in all library versions."""
    if isinstance(value, bytes) and len(value) > SHOWN_BYTES_MAX:
        return f"<{len(value)} bytes {sha256(value).hexdigest()[:16]}>"
    if isinstance(value, bytes | str | int):
        return repr(value)
    if hasattr(value, "ListFields"):
        fields = [f"{one.name}={render(item)}" for one, item in value.ListFields() if one.name not in IGNORED_FIELDS]
        return "{" + " ".join(fields) + "}"
    items = [render(item) for item in value]
    if len(items) > SHOWN_ITEMS_MAX:
        return f"[{len(items)} items from {items[0]} to {items[-1]} {render(' '.join(items).encode())}]"
    return f"[{' '.join(items)}]"


def shapes(message: Message) -> Iterator[str]:
    """Names each field that is set in a message or below it, and each value of an enum."""
    for one, value in message.ListFields():
        name = f"{message.DESCRIPTOR.name}.{one.name}"
        yield name
        for item in value[:SHOWN_ITEMS_MAX] if one.is_repeated else [value]:
            if one.message_type:
                yield from shapes(item)
            elif one.enum_type:
                yield f"{name}={item}"


def checksum(request: str) -> int:
    return zlib.crc32(request.encode()) & 0xFFFF


@dataclass
class Transcript:
    """The result of one scenario on one store."""

    exchanges: list[tuple[str, str]] = field(default_factory=list)
    # The errors, and the shapes of successful requests and their responses.
    covered: set[str] = field(default_factory=set)
    requests: int = 0
    events: int = 0
    # The traceback, if the scenario could not continue.
    failure: str = ""

    def add(self, request: str, response: str, messages: Sequence[Message] = ()) -> None:
        self.exchanges.append((request, response))
        for message in messages:
            self.covered.update(shapes(message))

    def recording(self) -> Recording:
        assert not self.failure, self.failure
        return [(checksum(request), response) for request, response in self.exchanges]

    def differences(self, recording: Recording) -> Iterator[str]:
        """Describes each difference. Requests depend on earlier responses, so only the first is sure to be a cause."""
        for step, ((request, actual), (sent, expected)) in enumerate(zip(self.exchanges, recording, strict=False)):
            if checksum(request) != sent:
                yield f"step {step}: etcd got another request. If the scenario has changed, run record_etcd.py"
                break
            if actual != expected:
                same = next((at for at, letter in enumerate(actual) if letter != expected[at : at + 1]), len(actual))
                start = max(0, same - 200)
                yield f"step {step}: {request:.1500}\n  etcd: {expected[start:]:.600}\n  here: {actual[start:]:.600}"
        if self.failure or len(self.exchanges) != len(recording):
            yield f"the scenario ended after {len(self.exchanges)} of {len(recording)} steps\n{self.failure}"


def load_recordings() -> dict[str, Recording]:
    return dict(json.loads(lzma.decompress(RECORDINGS.read_bytes())))


def save_recordings(recordings: Mapping[str, Recording]) -> None:
    RECORDINGS.write_bytes(lzma.compress(json.dumps(recordings, indent=0).encode(), preset=9 | lzma.PRESET_EXTREME))
