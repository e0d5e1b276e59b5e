// BullMQ with its default settings removes thousands of finished jobs at once, in each of the ways that it has.

const assert = require("node:assert/strict");
const { Queue, Worker } = require("bullmq");
const { Redis } = require("ioredis");
const { url, reportEvent, report, numbers, waitFor } = require("./events.js");

const JOBS = 7000;
const connection = new Redis(url, { maxRetriesPerRequest: null }).on("error", report);

/** @type {((queue: Queue) => Promise<unknown>)[]} */
const REMOVALS = [
  (queue) => queue.add("last", {}, { removeOnComplete: { count: 1 } }),
  (queue) => queue.clean(0, JOBS),
  (queue) => queue.obliterate({ count: JOBS }),
];

async function main() {
  for await (const number of numbers()) {
    const queue = new Queue(`large-${number}`, { connection }).on("error", report);
    await queue.addBulk(Array.from({ length: JOBS }, (_, data) => ({ name: "plain", data })));
    let runs = 0;
    /** @param {import("bullmq").Job} job */
    const run = async (job) => {
      runs += Number(job.name === "plain");
    };
    const worker = new Worker(queue.name, run, { connection, concurrency: 200 }).on("error", report);
    await waitFor(async () => (await queue.getCompletedCount()) === JOBS);
    await connection.publish("removals", queue.name);
    await REMOVALS[number % REMOVALS.length](queue);
    await waitFor(async () => (await queue.getCompletedCount()) <= 1);
    assert.deepEqual([runs, await queue.getFailedCount()], [JOBS, 0]);
    await worker.close();
    await queue.close();
    reportEvent("sent", number);
    reportEvent("done", number);
  }
  process.exit(0);
}

main();
