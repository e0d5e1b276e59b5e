// ioredis configured for Sentinel, with a port and hosts as arguments: writes a key, and reads it when its input ends.

const { once } = require("node:events");
const { Redis } = require("ioredis");

async function main() {
  const [port, ...hosts] = process.argv.slice(2);
  const client = new Redis({ name: "shop", sentinels: hosts.map((host) => ({ host, port: Number(port) })) });
  await client.set("a", "stored");
  await once(process.stdin.resume(), "end");
  console.log(await client.get("a"));
  client.disconnect();
}

main();
