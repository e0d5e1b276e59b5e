// A program that begins much, finishes nothing, and closes its clients. It has to end, and without a word.

import { connect } from "kv-client";
import { PATIENT } from "./support.mjs";

const [endpoints = "", watched = "", silent = ""] = process.argv.slice(2);

// Any of these timers would outlast the test.
const HOURS = { timeoutMs: 1_800_000, attemptTimeoutMs: 1_800_000, connectTimeoutMs: 1_800_000 };

const givenUp = connect(silent, { ...HOURS, tls: true, signal: AbortSignal.timeout(200) });
const begun: Promise<unknown>[] = [givenUp.catch(String)];
const kv = await connect(endpoints, HOURS);
begun.push(kv.put("held", "v").catch(String));
const lease = await kv.lease(3_600_000);
const lock = await kv.lock("report", { ttlMs: 3_600_000 });
const other = await connect(watched, PATIENT);
const watch = await other.watch();
await other.watch();
begun.push(lease.lost(), lock.lost(), watch.next().catch(String));
await Promise.all([kv.close(), other.close(), ...begun]);
