// Helpers of the JavaScript applications. support/programs.py describes how they are run.

const assert = require("node:assert/strict");
const { writeSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

const { REDIS_URL: url, CONNECTIONS: connections } = process.env;
assert(url && connections);
const PAUSE_MS = 50;
const TIMEOUT_MS = 60_000;
const JOBS_MAX = 10_000;

/** @type {(kind: "sent" | "done" | "error", text: unknown) => void} */
const reportEvent = (kind, text) => void writeSync(1, `${kind} ${text}\n`);

/** @type {(error: unknown) => void} */
const report = (error) => reportEvent("error", error);

const pause = () => sleep(PAUSE_MS);

/** Yields a job number after each pause, until the input is closed. */
async function* numbers() {
  process.stdin.resume();
  for (let number = 0; number < JOBS_MAX && !process.stdin.readableEnded; number++) {
    yield number;
    await pause();
  }
}

/** @param {() => Promise<boolean>} condition */
async function waitFor(condition) {
  const last = performance.now() + TIMEOUT_MS;
  while (!(await condition())) {
    assert(performance.now() < last, `waited in vain for ${condition}`);
    await pause();
  }
}

module.exports = { url, connections, isKept: connections === "kept", reportEvent, report, pause, numbers, waitFor };
