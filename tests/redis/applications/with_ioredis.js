// ioredis, plain or as a cluster client: jobs in streams, added by transactions and scripts and read by a group.

const assert = require("node:assert/strict");
const { Cluster, Redis } = require("ioredis");
const { url, connections, isKept, reportEvent, report, pause, numbers, waitFor } = require("./events.js");

// One in each third of the slots.
const STREAMS = ["{b}", "{c}", "{a}"];
const ADD = "redis.call('INCR', KEYS[2]) return redis.call('XADD', KEYS[1], '*', 'job', ARGV[1])";

function connect() {
  const client = connections === "cluster" ? new Cluster([url]) : new Redis(url);
  client.on("error", report);
  return client;
}

/** @param {string} stream */
async function work(stream) {
  const client = connect();
  /** @param {string} from */
  const read = async (from) => {
    const reply = await client.xreadgroup("GROUP", "workers", "one", "BLOCK", 1000, "STREAMS", stream, from);
    return /** @type {[string, [string, string[]][]][] | null} */ (reply)?.[0][1] ?? [];
  };
  for (;;) {
    try {
      // First read the entries that were delivered on a connection that has since broken.
      const pending = await read("0");
      for (const [id, [, job]] of pending.length > 0 ? pending : await read(">")) {
        reportEvent("done", job);
        await client.multi().xack(stream, "workers", id).xdel(stream, id).exec();
      }
    } catch (error) {
      report(error);
      await pause();
    }
  }
}

/** @type {(client: Redis | Cluster, number: number) => Promise<void>} */
async function add(client, number) {
  const stream = STREAMS[number % 3];
  if (number % 2) return void (await client.eval(ADD, 2, stream, `${stream}count`, number));
  const replies = await client.multi().incr(`${stream}count`).xadd(stream, "*", "job", number).exec();
  assert(replies);
  for (const [error] of replies) assert.ifError(error);
}

async function main() {
  const client = connect();
  for (const stream of STREAMS) {
    await client.xgroup("CREATE", stream, "workers", "$", "MKSTREAM");
    work(stream);
  }
  let sent = 0;
  for await (const number of numbers()) {
    await add(client, number).then(() => {
      reportEvent("sent", number);
      sent++;
    }, report);
  }
  let counted = 0;
  for (const stream of STREAMS) {
    await waitFor(async () => (await client.xlen(stream)) === 0);
    counted += Number(await client.get(`${stream}count`));
  }
  assert(isKept ? counted === sent : counted >= sent, `${sent} were sent, and ${counted} counted`);
  process.exit(0);
}

main();
