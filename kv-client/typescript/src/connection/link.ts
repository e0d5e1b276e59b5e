// An established connection to a node: its channel, pipeline, watch streams and credentials.
//
// Invariant: the channel and the pipeline end together. The channel's watches then resume on another connection.
//
// Not here: when to connect (pool).

import type { Metadata, StatusObject } from "@grpc/grpc-js";
import { ErrorResponse, Failure, hasReason, lost } from "../failure.js";
import { sleepUntil } from "../waiting.js";
import { type Channel, describe, PIPELINE } from "./channel.js";
import type { Credentials, Pass } from "./credentials.js";
import { Pipeline } from "./pipeline.js";
import { WatchStreams } from "./watch-streams.js";

const LOGGING_IN = "the client is logging in again";

/** How often a retired link is checked for calls and watches. */
const IDLE_POLL_MS = 1000;

export class Link {
    readonly channel: Channel;
    readonly pipeline: Pipeline;
    readonly watches: WatchStreams;
    /** The node has served a call that named the cluster, so that others need not name it. */
    isConfirmed = false;
    readonly #credentials: Credentials;
    readonly #pass: Pass;
    /** Identifies the token's user; empty if the node did not report it. */
    readonly #userId: string;

    private constructor(channel: Channel, pipeline: Pipeline, credentials: Credentials, pass: Pass, userId: string) {
        this.channel = channel;
        this.pipeline = pipeline;
        this.watches = new WatchStreams(channel);
        this.#credentials = credentials;
        this.#pass = pass;
        this.#userId = userId;
    }

    /** The link once the node has answered; else that it does not let this client in, or why it cannot be reached. */
    static async open(channel: Channel, credentials: Credentials): Promise<Link | ErrorResponse | string> {
        const pass = await credentials.pass(channel);
        if (pass instanceof Failure) {
            const isDenied = pass instanceof ErrorResponse && pass.reason === "UNAUTHENTICATED";
            return isDenied ? pass : pass.message.replace(`lost the connection to ${channel.address}: `, "");
        }
        if (channel.isClosed) {
            return "it was closed";
        }
        const stream = channel.open(PIPELINE, pass.bearer);
        const pipeline = new Pipeline(channel.address, stream, channel.watchdog, () => channel.close());
        let userId = "";
        const status = await new Promise<StatusObject | undefined>((resolve) => {
            stream.once("metadata", (headers: Metadata) => {
                userId = headers.get("kv-user-id").join();
                resolve(undefined);
            });
            stream.once("status", resolve);
        });
        if (!status) {
            if (!channel.isClosed) {
                channel.watchdog.start(() => pipeline.end(true, "no response to a keepalive ping"));
            }
            return new Link(channel, pipeline, credentials, pass, userId);
        }
        const failure = channel.explain(status);
        const isDenied =
            failure instanceof ErrorResponse && failure.reason === "UNAUTHENTICATED" && !credentials.renew(pass);
        return isDenied ? failure : describe(status) + channel.advice(status);
    }

    /** Whether the token file or provider has a newer token than this link. */
    get isOutdated(): boolean {
        const { source } = this.#credentials;
        return source !== undefined && source.current() !== this.#pass.bearer;
    }

    /**
     * Whether a write that may have been applied over this link can be repeated over `next`. Nodes keep sessions per user,
     * so they would apply the write again for another user.
     */
    hasSameUser(next: Link): boolean {
        const hasSameToken = this.#credentials.source === undefined || this.#pass.bearer === next.#pass.bearer;
        return hasSameToken || (this.#userId !== "" && this.#userId === next.#userId);
    }

    /** Ends a link that gets no new calls, once its calls and watches have ended or the client is closed. */
    async retire(closed: AbortSignal): Promise<void> {
        while (!this.pipeline.ending) {
            await sleepUntil(performance.now() + IDLE_POLL_MS, [closed]);
            // The pipeline's own stream is one of the channel's calls.
            if (closed.aborted || (this.pipeline.isIdle && this.channel.openCalls <= 1)) {
                this.pipeline.end(false, "the client has a new token");
            }
        }
    }

    /** Notes that the node has accepted a token. */
    accepted(): void {
        this.#credentials.source?.accepted();
    }

    /** Makes a call beside the pipeline, which has to say who the client is by itself. */
    async authorized<T>(call: (bearer: string) => Promise<T | Failure>, until: number): Promise<T | Failure> {
        const pass = await this.#credentials.pass(this.channel);
        if (pass instanceof Failure) {
            return pass;
        }
        if (this.channel.isClosed) {
            return lost(this.channel.address, this.pipeline.ending?.why ?? "it was closed", false);
        }
        const answer = await call(pass.bearer);
        const { source } = this.#credentials;
        if (source && answer instanceof ErrorResponse && answer.reason === "UNAUTHENTICATED") {
            return await source.refused(pass.bearer, answer, until, undefined);
        }
        const mayPass = hasReason(answer, "UNAUTHENTICATED") && this.#credentials.renew(pass);
        return mayPass ? lost(this.channel.address, LOGGING_IN, false) : answer;
    }

    /** Handles a failure on the pipeline. If a new token or another login may help, the call goes on over a new link. */
    async judge(failure: Failure, until: number, signal: AbortSignal | undefined): Promise<Failure> {
        const { source } = this.#credentials;
        if (source && hasReason(failure, "UNAUTHENTICATED")) {
            return await source.refused(this.#pass.bearer, failure, until, signal);
        }
        if (!(hasReason(failure, "UNAUTHENTICATED") && this.#credentials.renew(this.#pass))) {
            return failure;
        }
        this.pipeline.end(false, LOGGING_IN);
        return lost(this.channel.address, LOGGING_IN, false);
    }
}
