"""Requests to the HTTP port of a node, and a collector of its traces."""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPMessage
from typing import Any
from urllib.parse import urlsplit

import grpc

from nodes import NET, Node, kvctl, until
from ports import http_port
from tiers import HANG_SECONDS, is_long, limit

KEYS = "/v1/keyspaces/default/keys"
Json = dict[str, Any]


@dataclass
class Response:
    """A node's HTTP response."""

    status: int
    headers: HTTPMessage
    body: bytes

    @property
    def json(self) -> Json:
        return dict(json.loads(self.body))


def fetch(
    node: Node, line: str, body: Json | bytes | None = None, headers: Mapping[str, str] | None = None
) -> Response:
    """`line` is the method and the path. In the gate, a REST request without a timeout gets a long one."""
    method, path = line.split()
    if not is_long() and path.startswith("/v1/") and "timeout=" not in path:
        path += f"{'&' if '?' in path else '?'}timeout={HANG_SECONDS}s"
    kind = "application/octet-stream" if isinstance(body, bytes) else "application/json"
    with closing(HTTPConnection(node.host, http_port(), timeout=70)) as connection:
        sent = json.dumps(body) if isinstance(body, dict) else body
        connection.request(method, path, sent, {**({} if body is None else {"Content-Type": kind}), **(headers or {})})
        response = connection.getresponse()
        return Response(response.status, response.headers, response.read())


def ok(node: Node, line: str, body: Json | bytes | None = None, headers: Mapping[str, str] | None = None) -> Json:
    response = fetch(node, line, body, headers)
    assert response.status == 200, f"{line}: {response.body!r}"
    return response.json


def complete_report(nodes: Sequence[Node], *arguments: str) -> Json:
    """The report of `kvctl slow` or `explain`. Retries until all nodes respond within their one second."""
    report: Json = {}

    def gather() -> None:
        report.update(json.loads(kvctl(nodes, "-o", "json", *arguments)))
        assert not report["unreached_nodes"], report

    until(gather)
    return report


@contextmanager
def watch(node: Node, query: str, headers: Mapping[str, str] | None = None) -> Iterator[Iterator[Json]]:
    """Starts a watch, and yields its events."""
    if not is_long():
        query += f"&timeout={HANG_SECONDS}s"
    with closing(HTTPConnection(node.host, http_port(), timeout=limit(30))) as connection:
        connection.request("GET", f"/v1/keyspaces/default/watch?{query}", headers=headers or {})
        with connection.getresponse() as response:
            assert response.status == 200, response.read()
            events = (json.loads(line[6:]) for line in response if line.startswith(b"data: "))
            assert next(events)["changes"] == []
            yield events


@contextmanager
def events(url: str, headers: Mapping[str, str] | None = None) -> Iterator[Iterator[tuple[str, Json | None]]]:
    """The id and the data of each server-sent event. The event of a quiet watch has no data."""

    def parse(lines: Iterable[bytes]) -> Iterator[tuple[str, Json | None]]:
        fields: dict[str, str] = {}
        for line in lines:
            name, _, value = line.decode().rstrip("\n").partition(": ")
            if name:
                fields[name] = value
                continue
            assert "id" in fields, fields
            yield fields["id"], json.loads(fields.get("data", "null"))
            fields = {}

    parts = urlsplit(url)
    with closing(HTTPConnection(parts.netloc, timeout=2 * HANG_SECONDS)) as connection:
        connection.request("GET", f"{parts.path}?{parts.query}", headers=headers or {})
        with connection.getresponse() as response:
            assert response.status == 200, response.read()
            yield parse(response)


@contextmanager
def collector(take: Callable[[bytes], None]) -> Iterator[str]:
    """Runs an OTLP collector that passes each export request to `take`. Yields its address."""

    def export(request: bytes, _: grpc.ServicerContext) -> bytes:
        take(request)
        return b""

    service = "opentelemetry.proto.collector.trace.v1.TraceService"
    handler = grpc.method_handlers_generic_handler(service, {"Export": grpc.unary_unary_rpc_method_handler(export)})
    server = grpc.server(ThreadPoolExecutor(2), [handler])
    port = server.add_insecure_port(f"{NET}.9:0")
    server.start()
    try:
        yield f"{NET}.9:{port}"
    finally:
        server.stop(0)
