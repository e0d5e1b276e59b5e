// Logging, hooks, and the OpenTelemetry hook with the real SDK.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { test } from "node:test";
import { context, SpanKind, SpanStatusCode } from "@opentelemetry/api";
import { AsyncLocalStorageContextManager } from "@opentelemetry/context-async-hooks";
import { DataPointType, MeterProvider, MetricReader } from "@opentelemetry/sdk-metrics";
import { InMemorySpanExporter, SimpleSpanProcessor, TracerProvider } from "@opentelemetry/sdk-trace";
import { AbortError, connect, type Hook, KeyspaceNotFoundError } from "kv-client";
import { openTelemetryHook } from "kv-client/otel";
import { Mock, refusal } from "./mock.mjs";
import { fake, PATIENT, until } from "./support.mjs";

class ManualReader extends MetricReader {
    protected async onShutdown(): Promise<void> {}
    protected async onForceFlush(): Promise<void> {}
}

test("retries and failing hooks are logged, and every request is reported once", async (t) => {
    const { endpoints, tell } = await fake(t);
    const logged: string[] = [];
    const ended: unknown[] = [];
    const log = (message: string): never => {
        logged.push(message);
        throw new Error("the logger fails too");
    };
    const hooks: Hook[] = [
        { onStart: () => assert.fail("sync"), onRetry: () => Promise.reject("async") },
        { onEnd: ({ operation, attempts }, error) => ended.push([operation, attempts, error instanceof AbortError]) },
    ];
    await using kv = await connect(endpoints, { ...PATIENT, hooks, logger: { debug: log, warn: log } });
    await tell("reply n1 overloaded");
    await kv.batch({ operations: [{ put: "secret", value: "secret" }] });
    await assert.rejects(kv.get("a", { signal: AbortSignal.abort() }), AbortError);
    assert.deepEqual(ended, [
        ["batch_write", 2, false],
        ["get", 0, true],
    ]);
    assert.match(logged.join(), /^(?!.*secret).*hook failed.*sync.*retrying .* attempt 1.*hook failed: async/s);
});

test("renewals do not inherit the async context of the caller", async (t) => {
    const caller = new AsyncLocalStorage<string>();
    const seen: (string | undefined)[] = [];
    const hooks = [{ onStart: () => seen.push(caller.getStore()) }];
    await using kv = await connect((await fake(t)).endpoints, { ...PATIENT, hooks });
    await caller.run("handler", () => kv.lease(1000));
    await until(() => seen.length > 1);
    assert.deepEqual(seen.slice(0, 2), ["handler", undefined]);
});

test("OpenTelemetry gets spans and metrics, and the node gets the context", async (t) => {
    context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable());
    const exporter = new InMemorySpanExporter();
    const tracerProvider = new TracerProvider({ spanProcessors: [new SimpleSpanProcessor({ exporter })] });
    const reader = new ManualReader();
    const hooks = [openTelemetryHook({ tracerProvider, meterProvider: new MeterProvider({ readers: [reader] }) })];
    const node = await Mock.start(t);
    node.script(
        refusal("OVERLOADED"),
        { $case: "put", value: { header: undefined, commitTimestamp: 1n } },
        refusal("KEYSPACE_NOT_FOUND"),
    );
    await using kv = await connect(node.address, { ...PATIENT, hooks });
    await tracerProvider
        .getTracer("test")
        .startActiveSpan("handler", (span) => kv.put("a", "1").then(() => span.end()));
    await assert.rejects(kv.get("a"), KeyspaceNotFoundError);

    await tracerProvider.forceFlush();
    const [put, handler, get] = exporter.getFinishedSpans();
    assert.ok(put && handler && get);
    assert.deepEqual([put.name, put.kind, put.events[0]?.name], ["put default", SpanKind.CLIENT, "retry"]);
    assert.deepEqual(put.parentSpanContext, handler.spanContext());
    assert.deepEqual([get.status.code, get.attributes["error.type"]], [SpanStatusCode.ERROR, "KEYSPACE_NOT_FOUND"]);
    const id = BigInt(`0x${put.spanContext().traceId}`);
    const spanId = BigInt(`0x${put.spanContext().spanId}`);
    const sent = { traceHigh: id >> 64n, traceLow: BigInt.asUintN(64, id), spanId, sampled: true };
    const traces = node.messages.flat().map(({ value }) => value.header?.trace);
    assert.deepEqual(traces.slice(0, 2), [sent, sent]);

    const [durations, retries] = (await reader.collect()).resourceMetrics.scopeMetrics[0]?.metrics ?? [];
    assert.ok(durations?.dataPointType === DataPointType.HISTOGRAM);
    const counts = durations.dataPoints.map(({ value }) => value.count);
    assert.deepEqual([durations.descriptor.name, counts], ["db.client.operation.duration", [1, 1]]);
    assert.deepEqual([retries?.descriptor.name, retries?.dataPoints[0]?.value], ["kv.client.retries", 1]);
});
