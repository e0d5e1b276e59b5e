// The allowed fields of each options object. Unknown fields are rejected, because in JavaScript a misspelled field
// would silently drop a write's condition or expiry.
//
// Not here: validating the values (arguments).

const CALL = ["timeoutMs", "signal"] as const;
const LIFETIME = ["ttlMs", "lease"] as const;
const BOUNDS = ["prefix", "start", "end"] as const;
const COUNT = [...BOUNDS, "pattern", "userKeysOnly", "read", ...CALL] as const;
const SCAN = [...COUNT, "limit", "keysOnly", "reverse"] as const;
const LOCK = ["mode", "owner", "ttlMs", ...CALL] as const;
const CREDENTIALS = ["token", "bearer", "tokenFile", "tokenProvider", "user", "password"] as const;
const TIMES = ["attemptTimeoutMs", "connectTimeoutMs", "pingTimeoutMs"] as const;

export const FIELDS = {
    connect: ["tls", ...CREDENTIALS, "keyspace", "compression", "clusterId", "logger", "hooks", ...TIMES, ...CALL],
    tls: ["ca", "cert", "key"],
    call: CALL,
    read: ["read", ...CALL],
    plainRead: ["mode"],
    staleRead: ["mode", "maxMs"],
    snapshotRead: ["mode", "at"],
    put: [...LIFETIME, ...CALL],
    scan: [...SCAN, "pageSize"],
    scanPage: [...SCAN, "cursor"],
    count: COUNT,
    deleteRange: ["dryRun", ...CALL],
    batch: ["conditions", "operations"],
    condition: ["key", "value", "version", "exists"],
    operation: ["put", "value", ...LIFETIME, "delete", "add"],
    add: ["add", "delta", "min", "max", ...LIFETIME],
    deletion: ["delete"],
    snapshot: ["keepMs", ...CALL],
    transactionPut: [...LIFETIME, "keepTtl"],
    transactionAdd: ["min", "max", ...LIFETIME],
    transactionScan: [...BOUNDS, "limit", "reverse"],
    watch: ["key", ...BOUNDS, "keysOnly", "previous", "after", "afterVersion", ...CALL],
    lease: ["owner", ...CALL],
    lock: LOCK,
    tryLock: ["waitMs", ...LOCK],
    lockMode: ["among"],
    campaign: ["ttlMs", ...CALL],
    consumer: ["prefix", "partitions", "after", "owner", "ttlMs", "batchSize", ...CALL],
    resetConsumer: ["after", ...CALL],
    createKeyspace: [
        "kind",
        "shards",
        "splitKeys",
        "replicas",
        "retentionMs",
        "withoutFastFailover",
        "ifNotExists",
        ...CALL,
    ],
    signal: ["signal"],
} as const;
