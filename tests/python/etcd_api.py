"""A client of the etcd v3 API. Its messages are compiled from kv-proto's schema when the module is imported."""

import copy
import queue
import sys
import tempfile
import threading
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from nodes import ROOT, run, until
from tiers import HANG_SECONDS

# The classes exist only at run time.
Message = Any

CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 200),
]
# The fields that select every key.
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}


def compile_schema(names: list[str]) -> list[Message]:
    pool = descriptor_pool.DescriptorPool()
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "descriptors")
        options = [f"--proto_path={ROOT}/kv-proto/proto", "--include_imports", f"--descriptor_set_out={output}"]
        run(sys.executable, "-m", "grpc_tools.protoc", *options, *names)
        for file in descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes()).file:
            pool.Add(file)
    return [pool.FindFileByName(name) for name in names]


SCHEMA = compile_schema([f"etcd/{name}.proto" for name in ("mvcc", "rpc", "lock", "election")])
METHODS = {one.name: one for file in SCHEMA for service in file.services_by_name.values() for one in service.methods}
MESSAGES = [message for file in SCHEMA for message in file.message_types_by_name.values()]
pb = SimpleNamespace(**{message.name: message_factory.GetMessageClass(message) for message in MESSAGES})


@dataclass
class StatusError(OSError):
    """The gRPC status of a failed call. It is an OSError so that `until` retries the call."""

    code: str
    text: str

    @classmethod
    def of(cls, error: grpc.RpcError) -> StatusError:
        return cls(error.code().name, error.details() or "")

    def __str__(self) -> str:
        """Returns the code and the text."""
        return f"{self.code}: {self.text}"


def path_of(method: str) -> str:
    return f"/{METHODS[method].containing_service.full_name}/{method}"


def request_of(method: str, **fields: object) -> Message:
    """Builds a method's request. A nested message may be given as a dictionary."""
    return getattr(pb, METHODS[method].input_type.name)(**fields)


def decode_response(method: str, encoded: bytes) -> Message:
    return getattr(pb, METHODS[method].output_type.name).FromString(encoded)


class Responses(ABC):
    """The responses of a call in progress."""

    method: str
    responses: queue.SimpleQueue[bytes | Exception]

    def receive(self, seconds: float = HANG_SECONDS) -> Message:
        """Returns the next response. Raises TimeoutError, or StatusError at the end of the stream."""
        try:
            response = self.responses.get(timeout=seconds)
        except queue.Empty:
            raise TimeoutError(f"no response of {self.method} in {seconds} s") from None
        if isinstance(response, Exception):
            raise response
        return decode_response(self.method, response)

    @abstractmethod
    def close(self) -> None:
        """Cancels the call."""


class Client:
    """One connection. It never retries."""

    def __init__(self, address: str, credentials: grpc.ChannelCredentials | None = None) -> None:
        """Connects on first use."""
        self.address = address
        self.token = ""
        self.token_name = "token"
        if credentials:
            self.channel = grpc.secure_channel(address, credentials, CHANNEL_OPTIONS)
        else:
            self.channel = grpc.insecure_channel(address, CHANNEL_OPTIONS)

    def with_token(self, token: str, name: str = "token") -> Client:
        """A client that shares this connection, and sends the token in the metadata of that name."""
        client = copy.copy(self)
        client.token, client.token_name = token, name
        return client

    def metadata(self) -> tuple[tuple[str, str], ...]:
        return ((self.token_name, self.token),) if self.token else ()

    def send_bytes(self, path: str, request: bytes) -> list[bytes]:
        """Sends one message to a method of any kind, and returns all responses."""
        method: grpc.UnaryStreamMultiCallable[bytes, bytes] = self.channel.unary_stream(path)
        try:
            return list(method(request, timeout=HANG_SECONDS, metadata=self.metadata()))
        except grpc.RpcError as error:
            raise StatusError.of(error) from None

    def send(self, method: str, request: Message) -> list[Message]:
        return [decode_response(method, one) for one in self.send_bytes(path_of(method), request.SerializeToString())]

    def call(self, method: str, **fields: object) -> Message:
        """Returns the only response, as in `call("Range", key=b"a").kvs`."""
        (response,) = self.send(method, request_of(method, **fields))
        return response

    def start(self, method: str, **fields: object) -> Responses:
        """Sends one request without waiting for a response."""
        stream = Stream(self, method)
        stream.send(**fields)
        stream.half_close()
        return stream

    def await_ready(self) -> None:
        until(lambda: self.call("Range", key=b"ready"))

    def close(self) -> None:
        self.channel.close()


class Stream(Responses):
    """A bidirectional stream, such as Watch or LeaseKeepAlive."""

    def __init__(self, client: Client, method: str) -> None:
        """Opens the stream."""
        self.method = method
        self.requests = queue.SimpleQueue[bytes | None]()
        self.responses = queue.SimpleQueue()
        start: grpc.StreamStreamMultiCallable[bytes, bytes] = client.channel.stream_stream(path_of(method))
        self.call = start(iter(self.requests.get, None), metadata=client.metadata())
        self.reader = threading.Thread(target=self.read_all, daemon=True)
        self.reader.start()

    def read_all(self) -> None:
        try:
            for response in self.call:
                self.responses.put(response)
            self.responses.put(StatusError("OK", "the server ended the stream"))
        except grpc.RpcError as error:
            self.responses.put(StatusError.of(error))

    def send(self, **fields: object) -> None:
        self.requests.put(request_of(self.method, **fields).SerializeToString())

    def half_close(self) -> None:
        self.requests.put(None)

    def close(self) -> None:
        self.half_close()
        self.call.cancel()
        self.reader.join()
