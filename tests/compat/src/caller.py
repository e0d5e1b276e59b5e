"""A generic gRPC client built from the schema of a release, as a program in another language would be."""

import sys
import time
from pathlib import Path
from typing import Any

import grpc
from google.protobuf import descriptor_pool, json_format, message_factory
from google.protobuf.descriptor_pb2 import FileDescriptorSet

from cluster import Cluster
from version import HANG_SECONDS

# In the directory of a release.
SCHEMA = "schema.binpb"


class Caller:
    """Calls the first node."""

    def __init__(self, cluster: Cluster, release: Path, credentials: grpc.ChannelCredentials | None = None) -> None:
        """Loads the schema. The channel connects on the first call. A secure cluster needs `credentials`."""
        self.pool = descriptor_pool.DescriptorPool()
        for file in read_schema(release / SCHEMA).file:
            self.pool.Add(file)
        address, options = cluster.endpoints()[0], [("grpc.enable_http_proxy", 0)]
        if credentials:
            self.channel = grpc.secure_channel(address, credentials, options)
        else:
            self.channel = grpc.insecure_channel(address, options)

    def call(self, method: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Calls a method such as `kv.v1.KvService/Get`, with request and response as JSON.

        Like a client library, it waits while a shard has no leader.
        """
        service, name = method.split("/")
        found = self.pool.FindServiceByName(service).methods_by_name[name]
        request = json_format.ParseDict(fields, message_factory.GetMessageClass(found.input_type)())
        response = message_factory.GetMessageClass(found.output_type)
        send = self.channel.unary_unary(f"/{method}", type(request).SerializeToString, response.FromString)
        deadline = time.monotonic() + HANG_SECONDS
        while True:
            try:
                return json_format.MessageToDict(send(request, timeout=HANG_SECONDS))
            except grpc.RpcError as error:
                if not is_election(error) or time.monotonic() > deadline:
                    raise
                print(f"{method} is sent again: {error.details()}", file=sys.stderr)
            time.sleep(0.1)


def is_election(error: grpc.RpcError) -> bool:
    """Whether the request was refused, and not applied, because the leader is changing."""
    details = b"".join(entry.value for entry in error.trailing_metadata() if entry.key == "grpc-status-details-bin")
    return b"NO_LEADER" in details or b"NOT_LEADER" in details


def read_schema(file: Path) -> FileDescriptorSet:
    return FileDescriptorSet.FromString(file.read_bytes())
