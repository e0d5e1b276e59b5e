"""Sends GET and SET as unary gRPC calls on the first Redis database, with the interface of a Redis connection."""

from collections import deque
from collections.abc import Sequence

import grpc

from support.wire import Address, Reply, Word

OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]


def field(number: int, content: bytes) -> bytes:
    """Encodes a protobuf field of fewer than 16,384 bytes."""
    high, low = divmod(len(content), 0x80)
    return bytes([number << 3 | 2, *([low | 0x80, high] if high else [low])]) + content


class UnaryConnection:
    """One connection to KvService."""

    def __init__(self, address: Address, seconds: float) -> None:
        """`seconds` is the timeout of each call."""
        self.channel = grpc.insecure_channel(f"{address[0]}:{address[1]}", OPTIONS)
        self.seconds = seconds
        self.calls: deque[grpc.Future[bytes]] = deque()

    def send(self, *commands: Sequence[Word]) -> None:
        for name, *words in commands:
            path = "/kv.v1.KvService/" + {"GET": "Get", "SET": "Put"}[str(name)]
            method: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self.channel.unary_unary(path)
            # Both requests have a header with the keyspace, then the key, and then any value.
            contents = [field(2, b"redis0"), *(str(word).encode() for word in words)]
            request = b"".join(field(number, content) for number, content in enumerate(contents, 1))
            self.calls.append(method.future(request, timeout=self.seconds))

    def read(self) -> Reply:
        return Reply("$", self.calls.popleft().result())

    def close(self) -> None:
        self.channel.close()
