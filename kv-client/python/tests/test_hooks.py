"""Logging, hooks, and the OpenTelemetry hook with the real SDK."""

import asyncio
import logging
from contextvars import ContextVar

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import Histogram, InMemoryMetricReader, Sum
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

import kv_client as kv
from fakes import LIMITS, Fake, eventually, python
from kv_client._generated import messages as pb
from kv_client.otel import OpenTelemetryHook
from test_ranges import Replying, failure
from test_scripted import serving

CALLER = ContextVar("CALLER", default="")


class Recorder(kv.Hook):
    """Records the end of each request, with the caller's context."""

    def __init__(self) -> None:
        self.ended: list[tuple[str, int, str, str]] = []

    def on_end(self, request: kv.RequestInfo, error: BaseException | None) -> None:
        self.ended.append((request.operation, request.attempts, type(error).__name__ if error else "", CALLER.get()))


def test_retries_and_failing_hooks_are_logged_and_the_request_succeeds(
    fake: Fake, caplog: pytest.LogCaptureFixture
) -> None:
    class Broken(kv.Hook):
        def on_start(self, request: kv.RequestInfo) -> None:
            request.traceparent = "invalid"
            raise RuntimeError

    recorder = Recorder()
    caplog.set_level(logging.DEBUG, "kv_client")
    fake.tell("reply n1 overloaded")
    with kv.Client(fake.endpoints, hooks=[Broken(), recorder], **LIMITS) as client:
        client.put("secret", "secret")
    assert recorder.ended == [("put", 2, "", "")]
    assert "the hook Broken failed" in caplog.text
    assert "retrying put in default after attempt 1" in caplog.text
    assert "secret" not in caplog.text


def test_a_cancelled_request_is_reported(fake: Fake) -> None:
    recorder = Recorder()

    async def cancel() -> None:
        async with kv.AsyncClient(fake.endpoints, hooks=[recorder], **LIMITS) as client:
            task = asyncio.create_task(client.get("a"))
            await asyncio.to_thread(fake.sent, 1)
            task.cancel()
            await asyncio.wait([task])

    fake.tell("reply n1 hold")
    asyncio.run(cancel())
    assert recorder.ended == [("get", 1, "CancelledError", "")]


def test_renewals_do_not_inherit_the_context_of_the_caller(fake: Fake) -> None:
    recorder = Recorder()
    with kv.Client(fake.endpoints, hooks=[recorder], **LIMITS) as client:
        before = CALLER.set("handler")
        client.lease(1)
        CALLER.reset(before)
        eventually(lambda: len(recorder.ended) > 1)
    assert [caller for *_, caller in recorder.ended[:2]] == ["handler", ""]


def test_opentelemetry_gets_spans_and_metrics_and_the_node_gets_the_context() -> None:
    exporter = InMemorySpanExporter()
    tracers = TracerProvider()
    tracers.add_span_processor(SimpleSpanProcessor(exporter))
    reader = InMemoryMetricReader()
    hook = OpenTelemetryHook(tracers, MeterProvider([reader]))
    node = Replying(failure("OVERLOADED"), pb.PipelineReply(put=pb.PutResponse()), failure("KEYSPACE_NOT_FOUND"))
    with serving(node), kv.Client(node.address, hooks=[hook], **LIMITS) as client:
        with tracers.get_tracer("test").start_as_current_span("handler"):
            client.put("a", "1")
        with pytest.raises(kv.KeyspaceNotFoundError):
            client.get("a")

    put, handler, get = exporter.get_finished_spans()
    assert (put.name, put.kind, put.parent) == ("put default", SpanKind.CLIENT, handler.context)
    assert [event.name for event in put.events] == ["retry"]
    assert get.status.status_code is StatusCode.ERROR
    assert (get.attributes or {})["error.type"] == "KEYSPACE_NOT_FOUND"
    assert put.context
    high, low = divmod(put.context.trace_id, 1 << 64)
    sent = pb.TraceContext(trace_high=high, trace_low=low, span_id=put.context.span_id, sampled=True)
    assert [call.put.header.trace for call in node.calls[:2]] == [sent, sent]

    data = reader.get_metrics_data()
    assert data
    metrics = {metric.name: metric.data for metric in data.resource_metrics[0].scope_metrics[0].metrics}
    assert isinstance(durations := metrics["db.client.operation.duration"], Histogram)
    assert [(point.count, point.sum > 0) for point in durations.data_points] == [(1, True), (1, True)]
    assert isinstance(retries := metrics["kv.client.retries"], Sum)
    assert [point.value for point in retries.data_points] == [1]


def test_the_client_does_not_need_opentelemetry() -> None:
    assert python("-c", "import sys, kv_client; print('opentelemetry' in sys.modules)").stdout == "False\n"
