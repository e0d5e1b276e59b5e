// Uses a store through the package etcd3, and prints each check that passed. Arguments: URLS CA_FILE USER PASSWORD.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const { readFileSync } = require("node:fs");
const { Etcd3, EtcdAuthenticationFailedError, EtcdLeaseInvalidError, EtcdLockFailedError } = require("etcd3");

const [urls, caFile, username, rightPassword] = process.argv.slice(2);

/** @param {string} password @returns {Etcd3} */
function connect(password) {
  const credentials = { rootCertificate: readFileSync(caFile) };
  return new Etcd3({ hosts: urls.split(","), credentials, auth: { username, password } });
}

/** @type {Record<string, (client: Etcd3) => Promise<void>>} */
const checks = {
  async keys(client) {
    await client.put("keys/1").value("one");
    await client.put("keys/2").value("two");
    assert.equal(await client.get("keys/1").string(), "one");
    assert.deepEqual(await client.namespace("keys/").getAll().strings(), { 1: "one", 2: "two" });
    assert.equal((await client.delete().prefix("keys/")).deleted, "2");
    assert.equal(await client.get("keys/1").string(), null);
  },

  async txn(client) {
    const create = client.if("txn", "Version", "==", 0).then(client.put("txn").value(0)).else(client.get("txn"));
    assert.equal((await create.commit()).succeeded, true);
    assert.equal((await create.commit()).responses[0].response_range.kvs[0].value.toString(), "0");
    const increments = Array.from({ length: 5 }, () =>
      client.stm({ retries: 5 }).transact(async (txn) => txn.put("txn").value(Number(await txn.get("txn")) + 1)),
    );
    await Promise.all(increments);
    assert.equal(await client.get("txn").number(), 5);
  },

  async watch(client) {
    const watcher = await client.watch().prefix("watch/").withPreviousKV().create();
    const [[written]] = await Promise.all([once(watcher, "put"), client.put("watch/1").value("one")]);
    const [[, previous]] = await Promise.all([once(watcher, "delete"), client.delete().key("watch/1")]);
    assert.equal(written.value.toString(), "one");
    assert.deepEqual(previous, written);
    await watcher.cancel();
  },

  async lease(client) {
    const lease = client.lease(3600, { autoKeepAlive: false });
    await lease.put("leased").value("1");
    const renewal = await lease.keepaliveOnce();
    assert.equal(renewal.TTL, "3600");
    await lease.revoke();
    assert.equal(await client.get("leased").string(), null);
    await assert.rejects(client.put("leased").lease(renewal.ID).exec(), EtcdLeaseInvalidError);
  },

  async lock(client) {
    await client.lock("job").do(() => assert.rejects(client.lock("job").acquire(), EtcdLockFailedError));
    assert.equal(await client.lock("job").do(() => "acquired"), "acquired");
  },

  async election(client) {
    const election = client.election("primary");
    const first = await election.campaign("first").wait();
    const second = election.campaign("second").wait();
    assert.equal(await election.leader(), "first");
    await first.resign();
    const successor = await second;
    assert.equal(await election.leader(), "second");
    await successor.resign();
  },

  async password() {
    const stranger = connect("wrong");
    await assert.rejects(stranger.get("keys/1").string(), EtcdAuthenticationFailedError);
    stranger.close();
  },
};

/** @returns {Promise<void>} */
async function main() {
  const client = connect(rightPassword);
  for (const [name, check] of Object.entries(checks)) {
    await check(client);
    console.log(name);
  }
  client.close();
}

main();
