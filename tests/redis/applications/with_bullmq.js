// BullMQ: plain, delayed and prioritised jobs, jobs that fail at first, and flows.

const assert = require("node:assert/strict");
const { FlowProducer, Queue, QueueEvents, Worker } = require("bullmq");
const { Redis } = require("ioredis");
const { url, isKept, reportEvent, report, numbers, waitFor } = require("./events.js");

const NAME = "jobs";
/** @type {Record<string, import("bullmq").JobsOptions>} */
const KINDS = {
  plain: {},
  delayed: { delay: 200 },
  urgent: { priority: 1 },
  failing: { attempts: 3, backoff: { type: "fixed", delay: 50 } },
};
// A job that was delivered on a broken connection is redelivered when its lock expires: by default after 30 s.
const RECOVERY = isKept ? {} : { lockDuration: 3000, stalledInterval: 1000, maxStalledCount: 100 };

const connection = new Redis(url, { maxRetriesPerRequest: null }).on("error", report);
const queue = new Queue(NAME, { connection }).on("error", report);
const flows = new FlowProducer({ connection }).on("error", report);

/** @param {import("bullmq").Job<number>} job */
async function run(job) {
  if (job.name === "failing" && job.attemptsMade === 0) throw new Error("as planned");
  if (job.name === "flow") assert.deepEqual(Object.values(await job.getChildrenValues()), [job.data, job.data]);
  reportEvent("done", job.id);
  return job.data;
}

/**
 * The ids of the jobs that were added.
 * @param {number} data
 */
async function add(data) {
  const kind = Object.entries(KINDS)[data % 5];
  if (kind) return [(await queue.add(kind[0], data, { ...kind[1], jobId: `${kind[0]}-${data}` })).id];
  /** @type {(name: string) => import("bullmq").FlowJob} */
  const part = (name) => ({ name, queueName: NAME, data, opts: { jobId: `${name}-${data}` } });
  const flow = await flows.add({ ...part("flow"), children: [part("left"), part("right")] });
  return [flow, ...(flow.children ?? [])].map(({ job }) => job.id);
}

async function main() {
  const heard = new Set();
  const events = new QueueEvents(NAME, { connection, lastEventId: "0" }).on("error", report);
  events.on("completed", ({ jobId }) => heard.add(jobId));
  new Worker(NAME, run, { connection, concurrency: 4, ...RECOVERY }).on("error", report);

  const sent = /** @type {unknown[]} */ ([]);
  for await (const number of numbers()) {
    for (const id of (await add(number).catch(report)) ?? []) {
      reportEvent("sent", id);
      sent.push(id);
    }
  }
  await waitFor(async () => sent.every((id) => heard.has(id)));
  const { completed, ...others } = await queue.getJobCounts();
  if (isKept) assert.deepEqual([completed, Object.values(others).filter(Boolean)], [sent.length, []]);
  assert.equal(others.failed, 0);
  if (isKept) assert.equal((await queue.getJob("failing-3"))?.attemptsMade, 2);
  process.exit(0);
}

main();
