// ioredis as a Sentinel client. test_sentinel.py says how it is run.

const { setTimeout: sleep } = require("node:timers/promises");
const { Redis } = require("ioredis");

const WRITES_MAX = 20_000;
const PAUSE_MS = 50;

async function main() {
  const name = process.argv[2];
  const timeout = Number(process.argv[3]) || undefined;
  const failoverDetector = name === "ioredis-detector";
  const addresses = String(process.env.REDIS_URL).split(",");
  const client = new Redis({
    name: "mymaster",
    sentinels: addresses.map((address) => address.split(":")).map(([host, port]) => ({ host, port: Number(port) })),
    failoverDetector,
    sentinelCommandTimeout: timeout,
    socketTimeout: failoverDetector ? undefined : timeout,
  });
  client.on("error", (error) => console.log(`error ${error}`));
  for (let count = 0; count < WRITES_MAX; count++) {
    await client.incr(name).then(
      () => console.log(`done ${Date.now()}`),
      (error) => console.log(`error ${error}`),
    );
    await sleep(PAUSE_MS);
  }
  client.disconnect();
}

main();
