// What tests share: the fake cluster of kv-spec, sockets that do not answer, and waiting for a condition.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { type AddressInfo, createConnection, createServer, type Server, type Socket } from "node:net";
import { createInterface } from "node:readline";
import type { TestContext } from "node:test";
import { setTimeout } from "node:timers/promises";
import { type Client, connect } from "kv-client";

/** A busy machine is no reason for anything to fail, or to be sent again. */
export const PATIENT = { timeoutMs: 60_000, attemptTimeoutMs: 60_000, connectTimeoutMs: 60_000, pingTimeoutMs: 60_000 };

export function variable(name: string): string {
    return process.env[name] ?? assert.fail(`${name} is not set: run scripts/clients/typescript`);
}

export async function until(holds: () => boolean | Promise<boolean>): Promise<void> {
    const end = performance.now() + PATIENT.timeoutMs;
    while (!(await holds())) {
        assert.ok(performance.now() < end, `never: ${holds}`);
        await setTimeout(10);
    }
}

export interface Fake {
    readonly endpoints: string[];
    /** Connected, and closed after the test. */
    readonly kv: Client;
    tell(command: string): Promise<unknown>;
    /** The calls that came since this was asked last, once there are so many. */
    sent(count?: number): Promise<string[]>;
}

export async function fake(t: TestContext, nodes = "1"): Promise<Fake> {
    const child = spawn(variable("KV_SPEC"), ["fake"], { stdio: ["pipe", "pipe", "inherit"] });
    t.after(() => child.kill());
    const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
    const tell = async (command: string): Promise<{ endpoints: string[]; sent: string[] }> => {
        child.stdin.write(`${command}\n`);
        const { value: line } = await lines.next();
        const answer = JSON.parse(line ?? assert.fail("kv-spec exited without a response"));
        assert.equal(answer.error, undefined);
        return answer;
    };
    const { endpoints } = await tell(`nodes ${nodes}`);
    const kv = await connect(endpoints, PATIENT);
    t.after(() => kv.close());
    return { endpoints, kv, tell, sent: async (count) => (await tell(`sent ${count ?? ""}`)).sent };
}

async function listen(server: Server): Promise<string> {
    await once(server.listen(0, "127.0.0.1"), "listening");
    return `127.0.0.1:${(server.address() as AddressInfo).port}`;
}

/** Refuses connections. It is the local end of a connection, so no other server gets its port during the test. */
export async function deadAddress(t: TestContext): Promise<string> {
    const [host = "", port] = (await mute(t)).address.split(":");
    const socket = createConnection({ host, port: Number(port), localAddress: host });
    t.after(() => socket.destroy());
    await once(socket, "connect");
    return `${host}:${socket.on("error", () => socket.destroy()).localPort}`;
}

/** Takes connections and never says a word, as a node that is paused. */
export async function mute(
    t: TestContext,
    onData?: (socket: Socket) => void,
): Promise<{ address: string; sockets: Socket[] }> {
    const sockets: Socket[] = [];
    const server = createServer({ allowHalfOpen: true }, (socket) => {
        sockets.push(socket.on("data", () => onData?.(socket)).on("error", () => socket.destroy()));
    });
    t.after(() => {
        server.close();
        for (const socket of sockets) {
            socket.destroy();
        }
    });
    return { address: await listen(server), sockets };
}
