// A node whose answers a test writes itself, for what the fake cluster does not serve: watches, logins, chosen replies.

import assert from "node:assert/strict";
import type { TestContext } from "node:test";
import { promisify } from "node:util";
import * as grpc from "@grpc/grpc-js";
import { ErrorInfo } from "#internal/generated/google/rpc/details";
import { LoginRequest, LoginResponse } from "#internal/generated/kv/access/v1/access";
import * as pb from "#internal/generated/kv/v1/kv";

export type Request = NonNullable<pb.PipelineCall["request"]>;
export type Response = pb.PipelineReply["response"];

export interface Watching {
    readonly id: bigint;
    readonly start: pb.StartWatch;
    readonly stream: grpc.ServerDuplexStream<pb.WatchRequest, pb.WatchResponse>;
    /** Whether the client has sent StopWatch. */
    isStopped: boolean;
}

interface Codec<T> {
    encode(message: T): { finish(): Uint8Array };
    decode(bytes: Uint8Array): T;
}

export const NO_BYTES = Buffer.alloc(0);

export function failure(reason: string, outcome = "NOT_APPLIED"): pb.Failure {
    const info = ErrorInfo.encode({ reason, domain: "kv.v1", metadata: { outcome } }).finish();
    const details = [{ typeUrl: "type.googleapis.com/google.rpc.ErrorInfo", value: Buffer.from(info) }];
    return { code: grpc.status.FAILED_PRECONDITION, message: reason, details };
}

export function refusal(reason: string): Response {
    return { $case: "failure", value: failure(reason) };
}

export function stored(key: string, commitTimestamp: bigint): pb.KeyValue {
    return {
        key: Buffer.from(key),
        value: Buffer.from("v"),
        commitTimestamp,
        leaseId: 0n,
        expiresMs: 0n,
        etcd: undefined,
    };
}

/** It leads the one shard of a range keyspace. */
export class Mock {
    address = "";
    /** The calls of each message that came on a pipeline. */
    readonly messages: Request[][] = [];
    readonly watches: Watching[] = [];
    /** The Nth login gives the token `tokenN`. */
    logins = 0;
    /** The addresses of further replicas. */
    readonly followers: string[] = [];
    /** How long it takes to list routes. */
    routesMs = 0;
    /** Whether it ignores the start timestamp of a watch, like a node before feature level 14. */
    isOld = false;
    answer: (request: Request, authorization: string) => Response = () => ({
        $case: "put",
        value: { header: { shardId: 1n, epoch: 1n, nodeId: 1n, timestamp: 77n }, commitTimestamp: 77n },
    });
    readonly #server = new grpc.Server();

    static async start(t: TestContext, clusterId = "mock"): Promise<Mock> {
        const mock = new Mock();
        const server = mock.#server;
        mock.#serve(clusterId);
        const port = await promisify(server.bindAsync).call(
            server,
            "127.0.0.1:0",
            grpc.ServerCredentials.createInsecure(),
        );
        t.after(() => server.forceShutdown());
        mock.address = `127.0.0.1:${port}`;
        return mock;
    }

    /** Answers each call with the next response. */
    script(...responses: Response[]): void {
        this.answer = () => responses.shift();
    }

    kill(): void {
        this.#server.forceShutdown();
    }

    #serve(clusterId: string): void {
        const routes: grpc.handleUnaryCall<pb.ListRoutesRequest, pb.ListRoutesResponse> = (_, done) => {
            const replicas = [this.address, ...this.followers].map((address, index) => ({
                nodeId: BigInt(index + 1),
                address,
                voter: true,
            }));
            const shard = {
                shardId: 1n,
                epoch: 1n,
                start: NO_BYTES,
                end: NO_BYTES,
                leaderNodeId: 1n,
                replicas,
                keyspaceId: 1,
            };
            setTimeout(done, this.routesMs, null, {
                clusterId,
                catalogVersion: 1n,
                keyspace: "default",
                keyspaceId: 1,
                hashed: false,
                isRedisCopy: false,
                isEtcd: false,
                shards: [shard],
            });
        };
        const login: grpc.handleUnaryCall<LoginRequest, LoginResponse> = (_, done) => {
            done(null, { token: `token${++this.logins}`, expiresMs: BigInt(Date.now() + 3_600_000) });
        };
        const pipeline: grpc.handleBidiStreamingCall<pb.PipelineRequest, pb.PipelineResponse> = (stream) => {
            const authorization = stream.metadata.get("authorization").join();
            stream.sendMetadata(new grpc.Metadata());
            stream.on("data", ({ calls }: pb.PipelineRequest) => {
                this.messages.push(calls.flatMap(({ request }) => request ?? []));
                const replies = calls.map(({ id, request }) => ({
                    id,
                    response: request && this.answer(request, authorization),
                }));
                stream.write({ callsMax: 0, replies });
            });
        };
        const watch: grpc.handleBidiStreamingCall<pb.WatchRequest, pb.WatchResponse> = (stream) => {
            const running = new Map<bigint, Watching>();
            stream.on("data", ({ watchId, request }: pb.WatchRequest) => {
                if (request?.$case === "start") {
                    const { after } = request.value;
                    const afterTimestamp = this.isOld ? 0n : request.value.afterTimestamp;
                    const positions = after.length > 0 ? after : [{ start: NO_BYTES, end: NO_BYTES, place: 1n }];
                    stream.write({ watchId, response: { $case: "started", value: { positions, afterTimestamp } } });
                    const watching = { id: watchId, start: request.value, stream, isStopped: false };
                    running.set(watchId, watching);
                    this.watches.push(watching);
                } else if (request?.$case === "stop") {
                    (running.get(watchId) ?? assert.fail("the watch was never started")).isStopped = true;
                }
            });
        };
        this.#register("kv.v1.KvService/ListRoutes", "unary", routes, [pb.ListRoutesRequest, pb.ListRoutesResponse]);
        this.#register("kv.access.v1.AccessService/Login", "unary", login, [LoginRequest, LoginResponse]);
        this.#register("kv.v1.KvService/Pipeline", "bidi", pipeline, [pb.PipelineRequest, pb.PipelineResponse]);
        this.#register("kv.v1.KvService/Watch", "bidi", watch, [pb.WatchRequest, pb.WatchResponse]);
    }

    #register<In, Out>(
        name: string,
        type: string,
        handler: grpc.handleUnaryCall<In, Out> | grpc.handleBidiStreamingCall<In, Out>,
        [request, response]: [Codec<In>, Codec<Out>],
    ): void {
        const encode = (message: Out): Buffer => Buffer.from(response.encode(message).finish());
        this.#server.register(`/${name}`, handler, encode, (bytes) => request.decode(bytes), type);
    }
}
