// bench kv|etcd ENDPOINTS put|get CALLERS SECONDS: a closed-loop benchmark on one client; prints a line of JSON.

import { Etcd3 } from "etcd3";
import { connect } from "kv-client";

const KEYS = Array.from({ length: 1000 }, (_, number) => `bench:${number}`);
const VALUE = Buffer.alloc(100, "v");

/** Connections are opened, and the hot code is compiled. */
const WARM_UP_SECONDS = 2;

interface Store {
    put(key: string): Promise<unknown>;
    get(key: string): Promise<unknown>;
    close(): unknown;
}

async function openKv(endpoints: string[]): Promise<Store> {
    const kv = await connect(endpoints);
    return { put: (key) => kv.put(key, VALUE), get: (key) => kv.get(key), close: () => kv.close() };
}

function openEtcd(endpoints: string[]): Store {
    const etcd = new Etcd3({ hosts: endpoints });
    return {
        put: (key) => etcd.put(key).value(VALUE).exec(),
        get: (key) => etcd.get(key).buffer(),
        close: () => etcd.close(),
    };
}

async function load(call: (key: string) => Promise<unknown>, callers: number, seconds: number): Promise<object> {
    const took: number[] = [];
    let errors = 0;
    const begun = performance.now();
    const caller = async (): Promise<void> => {
        for (let sent = performance.now(); sent < begun + seconds * 1000; sent = performance.now()) {
            try {
                await call(KEYS[Math.floor(Math.random() * KEYS.length)] ?? "");
                took.push(performance.now() - sent);
            } catch {
                errors++;
            }
        }
    };
    await Promise.all(Array.from({ length: callers }, caller));
    const perSecond = took.length / ((performance.now() - begun) / 1000);
    const sorted = Float64Array.from(took).sort();
    const quantile = (part: number): number => Number((sorted[Math.floor(sorted.length * part)] ?? 0).toFixed(3));
    return { per_second: Number(perSecond.toFixed(1)), p50_ms: quantile(0.5), p99_ms: quantile(0.99), errors };
}

async function main(): Promise<number> {
    const [system, endpoints, kind, ...numbers] = process.argv.slice(2);
    const [callers = 0, seconds = 0] = numbers.map(Number);
    const isKnown = (system === "kv" || system === "etcd") && (kind === "put" || kind === "get");
    if (!(isKnown && endpoints && Number.isInteger(callers) && callers > 0 && seconds > 0)) {
        console.error("usage: bench kv|etcd ENDPOINTS put|get CALLERS SECONDS");
        return 2;
    }
    const store = await (system === "kv" ? openKv : openEtcd)(endpoints.split(","));
    if (kind === "get") {
        await Promise.all(KEYS.map(store.put));
    }
    await load(store[kind], callers, WARM_UP_SECONDS);
    console.log(JSON.stringify(await load(store[kind], callers, seconds)));
    await store.close();
    return 0;
}

process.exitCode = await main();
