// The conformance test driver (kv-client/spec): executes JSON commands through the client's public API.

import { createInterface } from "node:readline";
import {
    type Client,
    type Consumer,
    connect,
    type Delivery,
    type Entry,
    type Keyspace,
    KvError,
    type LeaderWatch,
    type Lease,
    type Lock,
    OutOfBoundsError,
    VERSION,
    type Watch,
} from "kv-client";
import { Steered } from "./steered.mjs";
import {
    bounds,
    bytes,
    condition,
    entry,
    event,
    integer,
    type Message,
    mode,
    modeName,
    operation,
    read,
    text,
} from "./words.mjs";

/** What the caller has made, by the names that it gave. */
class Named<T> extends Map<string, T> {
    of(name: string): T {
        const found = this.get(name);
        if (found === undefined) {
            throw new Error(`nothing is named ${name}`);
        }
        return found;
    }
}

const clients = new Named<Client>();
const transactions = new Named<Steered>();
const watches = new Named<Watch>();
const leases = new Named<Lease>();
const locks = new Named<Lock>();
const observers = new Named<LeaderWatch>();
const consumers = new Named<Consumer>();
const deliveries = new Named<Delivery>();

function keys({ client, keyspace }: Message): Keyspace {
    return keyspace === undefined ? clients.of(client) : clients.of(client).keyspace(keyspace);
}

function options(m: Message) {
    return { timeoutMs: m.timeout_ms };
}

function reading(m: Message) {
    return { ...options(m), read: m.read && read(m.read) };
}

function lifetime(m: Message) {
    return { ttlMs: m.ttl_ms, lease: m.lease === undefined ? undefined : leases.get(m.lease) };
}

function selection(m: Message) {
    return { ...bounds(m), pattern: bytes(m.pattern), userKeysOnly: m.user_keys_only, ...reading(m) };
}

function listing(m: Message) {
    return { ...selection(m), limit: m.limit, keysOnly: m.keys_only, reverse: m.reverse };
}

function required(m: Message) {
    if (m.guard !== undefined) {
        return locks.of(m.guard).guard;
    }
    return m.lease === undefined ? condition(m.condition) : leases.of(m.lease).guard;
}

function entries(found: (Entry | undefined)[]): object {
    return { entries: found.map(entry) };
}

const own: Record<string, (steered: Steered, m: Message) => Promise<object | undefined> | undefined> = {
    get: async ({ transaction }, m) => ({ entry: entry(await transaction.get(bytes(m.key))) }),
    scan: async ({ transaction }, m) =>
        entries(await transaction.scan({ ...bounds(m), limit: m.limit, reverse: m.reverse })),
    async put({ transaction }, m) {
        if (m.keep_ttl) {
            // The command must have read the key when it responds, whereas `put` leaves that to the commit.
            await transaction.get(bytes(m.key));
        }
        return void transaction.put(bytes(m.key), bytes(m.value), { ...lifetime(m), keepTtl: m.keep_ttl });
    },
    add: ({ transaction }, m) =>
        void transaction.add(bytes(m.key), BigInt(m.delta), {
            min: integer(m.min),
            max: integer(m.max),
            ttlMs: m.ttl_ms,
        }),
    require: ({ transaction }, m) => void transaction.require(required(m)),
    delete: ({ transaction }, m) => void transaction.delete(bytes(m.key)),
    end: async (steered, m) => {
        const state = await steered.end(m.fail === true);
        if (state.state !== "running") {
            transactions.delete(m.txn ?? "");
        }
        return state;
    },
};

const ops: Record<string, (m: Message) => Promise<unknown>> = {
    async connect(m) {
        const client = await connect(m.endpoints, {
            timeoutMs: m.timeout_ms,
            connectTimeoutMs: m.connect_timeout_ms,
            attemptTimeoutMs: m.attempt_timeout_ms,
            compression: m.compression,
            clusterId: m.cluster_id,
            tls: m.ca === undefined ? undefined : { ca: m.ca, cert: m.certificate, key: m.private_key },
            token: m.bearer,
            tokenFile: m.token_file,
            user: m.user,
            password: m.password,
        });
        clients.set(m.client, client);
        return { cluster_id: client.clusterId ?? null };
    },
    close: (m) => clients.of(m.client).close(),
    async create_keyspace(m) {
        const { kind, shards, replicas, retention_ms: retentionMs, if_not_exists: ifNotExists } = m;
        const policy = { replicas, retentionMs, withoutFastFailover: m.without_fast_failover };
        const settings = { kind, shards, splitKeys: m.split_keys?.map(bytes), ...policy, ifNotExists };
        await clients.of(m.client).createKeyspace(m.name, { ...settings, ...options(m) });
    },
    async keyspaces(m) {
        const listed = await clients.of(m.client).keyspaces(options(m));
        return { keyspaces: listed.map(({ retentionMs, ...info }) => ({ ...info, retention_ms: retentionMs })) };
    },
    delete_keyspace: async (m) => ({ existed: await clients.of(m.client).deleteKeyspace(m.name, options(m)) }),
    get: async (m) => ({ entry: entry(await keys(m).get(bytes(m.key), reading(m))) }),
    get_many: async (m) => entries(await keys(m).getMany(m.keys.map(bytes), reading(m))),
    async scan(m) {
        const found: Entry[] = [];
        for await (const one of keys(m).scan({ ...listing(m), pageSize: m.page_size })) {
            found.push(one);
        }
        return entries(found);
    },
    async scan_page(m) {
        const page = await keys(m).scanPage({ ...listing(m), cursor: m.cursor });
        return { ...entries(page.entries), cursor: page.cursor ?? null };
    },
    put: async (m) => ({ version: await keys(m).put(bytes(m.key), bytes(m.value), { ...options(m), ...lifetime(m) }) }),
    delete: (m) => keys(m).delete(bytes(m.key), options(m)),
    count: async (m) => ({ count: await keys(m).count(selection(m)) }),
    delete_range(m) {
        const wanted = { ...options(m), dryRun: m.dry_run };
        if (m.all) {
            return keys(m).deleteAll(wanted);
        }
        return m.prefix
            ? keys(m).deletePrefix(bytes(m.prefix), wanted)
            : keys(m).deleteRange(bytes(m.start), bytes(m.end), wanted);
    },
    increment: (m) => keys(m).increment(bytes(m.key), BigInt(m.delta), { ...options(m), ...lifetime(m) }),
    async compare_and_set(m) {
        const value = m.value === undefined ? null : bytes(m.value);
        const result = await keys(m).compareAndSet(condition(m.condition), value, { ...options(m), ...lifetime(m) });
        return result.applied ? result : { applied: false, current: entry(result.current) };
    },
    async batch(m) {
        const conditions = [
            ...m.conditions.map(condition),
            ...(m.guard === undefined ? [] : [locks.of(m.guard).guard]),
        ];
        try {
            const result = await keys(m).batch({ conditions, operations: m.operations.map(operation) }, options(m));
            return result.applied
                ? { applied: true, version: result.version, values: result.values ?? [] }
                : { applied: false, failed_condition: result.failedCondition, current: entry(result.current) };
        } catch (error) {
            if (!(error instanceof OutOfBoundsError)) {
                throw error;
            }
            const { key, current, message } = error;
            return { applied: false, key: text(key), operation: error.operation, current, message };
        }
    },
    expire: async (m) => ({
        exists: await keys(m).expire(bytes(m.key), m.ttl_ms ?? Number.POSITIVE_INFINITY, options(m)),
    }),
    async time_to_live(m) {
        const ttlMs = await keys(m).timeToLive(bytes(m.key), reading(m));
        return { exists: ttlMs !== undefined, ttl_ms: Number.isFinite(ttlMs) ? ttlMs : null };
    },
    snapshot: async (m) => ({ at: (await keys(m).snapshot({ ...options(m), keepMs: m.keep_ms })).at }),
    begin(m) {
        const steered = new Steered();
        transactions.set(m.txn ?? "", steered);
        return steered.begin(keys(m), options(m));
    },
    async watch(m) {
        const key = m.key === undefined ? undefined : bytes(m.key);
        const after = m.after === undefined ? undefined : Buffer.from(m.after, "hex");
        const watch = await keys(m).watch({
            ...bounds(m),
            ...options(m),
            key,
            after,
            afterVersion: integer(m.after_version),
            keysOnly: m.keys_only,
            previous: m.previous,
        });
        watches.set(m.watch, watch);
        return { position: watch.position.toString("hex") };
    },
    async next(m) {
        const watch = watches.of(m.watch);
        const events = (await watch.next()).value?.events.map(event);
        return { events: events ?? null, position: watch.position.toString("hex") };
    },
    stop: (m) => (observers.get(m.watch) ?? watches.of(m.watch)).close(),
    async lease(m) {
        const lease = await keys(m).lease(m.ttl_ms ?? 0, options(m));
        leases.set(m.lease ?? "", lease);
        return { lease_id: lease.id.toString(16).padStart(16, "0") };
    },
    revoke: (m) => leases.of(m.lease ?? "").revoke(),
    async lock(m) {
        const wanted = { ...options(m), mode: mode(m.mode), owner: m.owner, ttlMs: m.ttl_ms };
        const lock = await (m.wait_ms === undefined
            ? keys(m).lock(m.name, wanted)
            : keys(m).tryLock(m.name, { ...wanted, waitMs: m.wait_ms }));
        if (lock) {
            locks.set(m.lock, lock);
        }
        return { token: lock?.token ?? null };
    },
    release: (m) => locks.of(m.lock).release(),
    async claims(m) {
        const claims = await keys(m).claims(m.name, options(m));
        return { claims: claims.map((claim) => ({ ...claim, mode: modeName(claim.mode) })) };
    },
    lost: (m) => (m.lease === undefined ? locks.of(m.lock) : leases.of(m.lease)).lost(),
    async campaign(m) {
        const election = keys(m).election(m.name);
        const lock = await election.campaign(m.value ?? "", { ...options(m), ttlMs: m.ttl_ms });
        locks.set(m.lock, lock);
        return { token: lock.token };
    },
    leader: async (m) => ({ leader: (await keys(m).election(m.name).leader(options(m))) ?? null }),
    observe: async (m) => void observers.set(m.watch, keys(m).election(m.name).observe()),
    next_leader: async (m) => ({ leader: (await observers.of(m.watch).next()).value ?? null }),
    async consume(m) {
        const prefix = m.prefix === undefined ? undefined : bytes(m.prefix);
        const wanted = { ...options(m), prefix, partitions: m.partitions, ttlMs: m.ttl_ms };
        consumers.set(m.consumer, await keys(m).consumer(m.name, wanted));
    },
    async receive(m) {
        deliveries.get(m.consumer)?.release();
        const delivery = await consumers.of(m.consumer).receive();
        if (delivery) {
            deliveries.set(m.consumer, delivery);
        }
        return { events: delivery?.events.map(event) ?? null, attempt: delivery?.attempt };
    },
    acknowledge: async (m) => void (await deliveries.of(m.consumer).acknowledge()),
    leave: (m) => consumers.of(m.consumer).leave(),
    version: async () => ({ version: VERSION }),
};

async function perform(m: Message): Promise<unknown> {
    const { op, txn } = m;
    const ofTransaction = own[op];
    if (txn !== undefined && ofTransaction) {
        return await ofTransaction(transactions.of(txn), m);
    }
    const ofClient = ops[op];
    if (!ofClient) {
        throw new Error(`there is no op ${op}`);
    }
    return await ofClient(m);
}

async function answer(m: Message): Promise<void> {
    let said: object;
    try {
        said = { ok: (await perform(m)) ?? {} };
    } catch (error) {
        const { reason, outcome } = error instanceof KvError ? error : { reason: "DRIVER", outcome: "UNKNOWN" };
        said = { error: { reason, outcome, message: error instanceof Error ? error.message : String(error) } };
    }
    console.log(
        JSON.stringify({ id: m.id, ...said }, (_, value) => (typeof value === "bigint" ? String(value) : value)),
    );
}

const input = createInterface({ input: process.stdin });
for await (const line of input) {
    // A field that is null counts as one that is missing.
    void answer(JSON.parse(line, (_, value) => value ?? undefined));
}
await Promise.all([...clients.values()].map((client) => client.close()));
// A connect may still be under way, whose client nobody would close.
process.stdout.write("", () => process.exit());
