// Sends pipelines with ioredis. test_retries.py says how it is run.

const { json } = require("node:stream/consumers");
const { Cluster, Redis } = require("ioredis");

async function main() {
  const pipelines = /** @type {string[][][]} */ (await json(process.stdin));
  const address = { host: process.argv[2], port: Number(process.argv[3]) };
  const client = process.argv[4] === "cluster" ? new Cluster([address]) : new Redis(address);
  for (const commands of pipelines) {
    for (const [error] of (await client.pipeline(commands).exec()) ?? []) {
      console.log(error ? error.message : "done");
    }
  }
  client.disconnect();
}

main();
