//! The requests that return large values, and the methods that return none. A test checks that together they cover the
//! node's tables of methods.
//!
//! In a request, `LARGE` stands for a value of 1 MiB, and `#` for a number that no other caller has.
//!
//! Not here: sending the requests (`callers`).

use anyhow::{Context as _, Result, ensure};
use kv_tests::clients::schema::Schema;

/// The port and the encoding of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    /// Fields as in `kv_tests::clients::schema`. A field `H` is a header for the keyspace `files`.
    Grpc,
    /// The same notation, on the etcd port.
    Etcd,
    /// The same notation, sent as JSON to the etcd port.
    Gateway,
    /// `METHOD target`, and optionally a body.
    Http,
    /// Commands that are separated by `;`.
    Redis,
}

/// What a request returns if it is the only one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Returns {
    /// At least one large value, and then the response ends.
    Values,
    /// Large values for as long as the caller stays.
    Stream,
    /// A small response, although the node reads or writes large values.
    Little,
}

/// One request, which many callers send.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    pub(super) protocol: Protocol,
    /// The gRPC method with its service, the REST operation, or the heading of the Redis commands.
    pub(super) method: &'static str,
    pub(super) returns: Returns,
    pub(super) request: &'static str,
}

impl Load {
    pub(super) fn name(&self) -> String {
        format!("{:?} {}: {}", self.protocol, self.method, self.request)
    }

    /// Returns the request that must succeed before each of this load's, because this load deletes its value.
    pub(super) fn preparation(&self) -> Option<Self> {
        (self.method == "etcdserverpb.KV/DeleteRange").then_some(Self {
            protocol: Protocol::Etcd,
            method: "etcdserverpb.KV/Put",
            returns: Little,
            request: "key=gone# value=LARGE",
        })
    }
}

use Returns::{Little, Stream, Values};

type Row = (&'static str, Returns, &'static str);

const GRPC: &[Row] = &[
    ("kv.v1.KvService/Get", Values, "H key=big0"),
    ("kv.v1.KvService/Get", Values, "H key=big1 read.consistency=3"),
    ("kv.v1.KvService/BatchGet", Values, "H keys=big2 keys=big3 keys=big4"),
    ("kv.v1.KvService/Scan", Values, "H prefix=big page_size=100"),
    ("kv.v1.KvService/ScanStream", Values, "scan.H scan.prefix=big scan.page_size=100"),
    ("kv.v1.KvService/CompareAndSet", Values, "H condition.key=big5 condition.value=other new_value=v"),
    ("kv.v1.KvService/BatchWrite", Values, "H conditions.key=big6 conditions.value=other operations.put.key=k"),
    ("kv.v1.KvService/Transact", Little, "H conditions.key=big7 conditions.value=other operations.put.key=k"),
    (
        "kv.v1.KvService/Pipeline",
        Stream,
        "calls.id=1 calls.get.H calls.get.key=big0; \
         calls.id=2 calls.scan.H calls.scan.prefix=big calls.scan.page_size=100; \
         calls.id=3 calls.batch_get.H calls.batch_get.keys=big1 calls.batch_get.keys=big2; \
         calls.id=4 calls.compare_and_set.H calls.compare_and_set.condition.key=big3 \
         calls.compare_and_set.condition.value=other",
    ),
    ("kv.v1.KvService/Watch", Stream, "watch_id=1 start.H start.key=live start.previous=1"),
    ("kv.v1.KvService/Watch", Stream, "watch_id=1 start.H start.prefix=big start.after_timestamp=START"),
    (
        "kv.redis.v1.RedisService/Execute",
        Values,
        "header.timeout_ms=20000 commands.words=LRANGE commands.words=list commands.words=0 commands.words=-1",
    ),
];

/// Each of these is sent over gRPC, and through the JSON gateway if it has a route there.
const ETCD: &[Row] = &[
    ("etcdserverpb.KV/Range", Values, "key=big0"),
    ("etcdserverpb.KV/Range", Values, "key=big range_end=bih"),
    ("etcdserverpb.KV/Range", Values, "key=big range_end=bih sort_order=2 sort_target=4"),
    ("etcdserverpb.KV/RangeStream", Values, "key=big range_end=bih"),
    ("etcdserverpb.KV/Put", Values, "key=rewritten ignore_value=1 prev_kv=1"),
    ("etcdserverpb.KV/DeleteRange", Values, "key=gone# prev_kv=1"),
    ("etcdserverpb.KV/Txn", Values, "success.request_range.key=big success.request_range.range_end=bih"),
    (
        "etcdserverpb.KV/Txn",
        Values,
        "compare.key=big compare.range_end=bih compare.target=3 compare.value=other success.request_put.key=k \
         failure.request_range.key=big failure.request_range.range_end=big4",
    ),
    ("etcdserverpb.Watch/Watch", Stream, "create_request.key=election/1 create_request.prev_kv=1"),
    (
        "etcdserverpb.Watch/Watch",
        Stream,
        "create_request.key=big create_request.range_end=bih create_request.start_revision=1",
    ),
    ("etcdserverpb.Maintenance/Snapshot", Stream, ""),
    ("v3electionpb.Election/Leader", Values, "name=election"),
    ("v3electionpb.Election/Observe", Stream, "name=election"),
];

const HTTP: &[Row] = &[
    ("rest/keyspaces/get_key", Values, "GET /v1/keyspaces/files/keys/big0"),
    ("rest/keyspaces/get_key", Values, "GET /v1/keyspaces/files/keys/big1?raw=true"),
    ("rest/keyspaces/scan_keys", Values, "GET /v1/keyspaces/files/keys?prefix=big"),
    ("rest/keyspaces/scan_keys", Values, "GET /v1/keyspaces/spread/keys"),
    ("rest/keyspaces/batch_get", Values, r#"POST /v1/keyspaces/files/batch-get {"keys":["big0","big1","big2"]}"#),
    ("rest/keyspaces/batch_get", Values, r#"POST /v1/keyspaces/spread/batch-get {"keys":["big0","big1","big2"]}"#),
    (
        "rest/keyspaces/batch_write",
        Little,
        r#"POST /v1/keyspaces/files/batch {"conditions":[{"key":"big3","value":"other"}],
           "operations":[{"key":"k","value":"v"}]}"#,
    ),
    (
        "rest/keyspaces/transact",
        Little,
        r#"POST /v1/keyspaces/files/txn {"conditions":[{"key":"big4","value":"other"}],
           "operations":[{"key":"k","value":"v"}]}"#,
    ),
    ("rest/keyspaces/watch_keys", Stream, "GET /v1/keyspaces/files/watch?key=live&previous=true"),
    ("rest/keyspaces/watch_keys", Stream, "GET /v1/keyspaces/files/watch?prefix=big&after_version=START"),
    // The console's page of keys shows the values that these operations return.
    ("rest/keyspaces/get_key", Values, "GET /console/keys?keyspace=files&key=big5"),
    ("rest/keyspaces/scan_keys", Little, "GET /console/keys?keyspace=files&prefix=big"),
];

const REDIS: &[Row] = &[
    ("redis/Keys and expiry", Values, "DUMP string; SORT list ALPHA"),
    ("redis/Strings", Values, "GET string; GET string; GETRANGE string 0 -1; GETEX string"),
    ("redis/Strings", Values, "MGET string string string string"),
    ("redis/Strings", Values, "GETSET rewritten LARGE"),
    ("redis/Hashes", Values, "HGETALL hash; HSCAN hash 0"),
    ("redis/Lists", Values, "LRANGE list 0 -1; LINDEX list 0"),
    ("redis/Lists", Values, "BLMOVE ring ring LEFT RIGHT 1"),
    ("redis/Sets", Values, "SMEMBERS set; SUNION set set"),
    ("redis/Sorted sets", Values, "ZRANGE sorted 0 -1; ZRANDMEMBER sorted -256"),
    ("redis/Streams", Values, "XRANGE stream - +; XREAD STREAMS stream 0"),
    ("redis/Bitmaps", Little, "BITCOUNT string"),
    ("redis/Geospatial indexes", Values, "GEOSEARCH places FROMLONLAT 0 0 BYRADIUS 1 km"),
    ("redis/Transactions", Values, "MULTI; GET string; LRANGE list 0 -1; EXEC"),
    ("redis/Lua scripts", Values, "EVAL return(redis.call('LRANGE',KEYS[1],0,-1)) 1 list"),
    ("redis/Pub/sub", Stream, "SUBSCRIBE channel"),
    ("redis/Pub/sub", Stream, "PSUBSCRIBE chan*"),
    ("redis/Connections", Values, "ECHO LARGE"),
    // MONITOR truncates large commands, but a paused reader gets those of all other loads.
    ("redis/Server", Little, "MONITOR"),
];

/// Returns the writes that the live streams deliver.
pub(super) fn feeds() -> [Load; 3] {
    let feed = |protocol, method, request| Load { protocol, method, returns: Little, request };
    [
        feed(Protocol::Grpc, "kv.v1.KvService/Put", "H key=live value=LARGE"),
        feed(Protocol::Etcd, "etcdserverpb.KV/Put", "key=election/1 value=LARGE"),
        feed(Protocol::Redis, "redis/Pub/sub", "PUBLISH channel LARGE"),
    ]
}

/// The methods whose responses have no values of keys, as a prefix and the names after it. `*` is any name.
const WITHOUT_VALUES: &[(&str, &str)] = &[
    ("kv.v1.KvService/", "Put Delete DeleteRange Increment TakeSnapshot ReleaseSnapshot ListRoutes"),
    ("kv.access.v1.", "*"),
    ("kv.admin.v1.", "*"),
    ("etcdserverpb.KV/", "Compact"),
    ("etcdserverpb.Lease/", "LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive LeaseLeases"),
    ("etcdserverpb.Cluster/", "MemberList"),
    ("etcdserverpb.Maintenance/", "Alarm Status Defragment"),
    ("etcdserverpb.Auth/", "Authenticate AuthStatus"),
    ("v3lockpb.Lock/", "Lock Unlock"),
    ("v3electionpb.Election/", "Campaign Proclaim Resign"),
    ("rest/keyspaces/", "put_key delete_key count_keys delete_range increment_key take_snapshot release_snapshot"),
    ("rest/keyspaces/", "list_keyspaces create_keyspace get_keyspace update_keyspace delete_keyspace"),
    ("rest/", "node nodes node-tokens shards actions cluster doctor capacity settings balance backup-schedules"),
    ("rest/", "upgrade disk compaction encryption webhook requests activity events advice loads audit"),
    ("rest/", "login whoami users roles api-keys security tenants tenant-keys"),
    ("redis/", "HyperLogLog Cluster"),
];

/// Returns the path of an etcd method in the JSON gateway.
pub(super) fn gateway_path(method: &str) -> Option<String> {
    let (service, name) = method.split_once('.')?.1.split_once('/')?;
    match name {
        "RangeStream" => None,
        "Watch" => Some("/v3/watch".to_owned()),
        _ => Some(format!("/v3/{service}/{name}").to_lowercase()),
    }
}

/// Returns the loads of all protocols.
pub(super) fn all() -> Vec<Load> {
    let tables = [
        (Protocol::Grpc, GRPC),
        (Protocol::Etcd, ETCD),
        (Protocol::Gateway, ETCD),
        (Protocol::Http, HTTP),
        (Protocol::Redis, REDIS),
    ];
    let loads = tables.into_iter().flat_map(|(protocol, rows)| {
        rows.iter().map(move |&(method, returns, request)| Load { protocol, method, returns, request })
    });
    loads.filter(|load| load.protocol != Protocol::Gateway || gateway_path(load.method).is_some()).collect()
}

/// Returns the methods of all ports. REST's routes and Redis's headings are in files that other tests generate from
/// the node's tables. Routes outside `/v1/keyspaces` count as one method for each first segment.
fn served_methods() -> Result<Vec<String>> {
    let mut methods = Vec::new();
    for schema in [Schema::load()?, Schema::load_etcd()?] {
        methods.extend(schema.client_methods().map(|method| method.full_name().to_owned()));
    }
    for route in include_str!("../../../../kv-node/web/routes.txt").lines() {
        let mut words = route.split([' ', '(']).skip(1);
        let segment = words.next().and_then(|path| path.split('/').nth(2)).context(route)?;
        let operation = words.next().context(route)?;
        methods.push(if segment == "keyspaces" {
            format!("rest/{segment}/{operation}")
        } else {
            format!("rest/{segment}")
        });
    }
    let headings = include_str!("../../../../docs/redis/commands.md").lines();
    methods.extend(headings.filter_map(|line| Some(format!("redis/{}", line.strip_prefix("## ")?))));
    Ok(methods)
}

#[test]
fn every_method_has_a_load_or_returns_no_values() -> Result<()> {
    let served = served_methods()?;
    let mut listed: Vec<String> = all().iter().map(|load| load.method.to_owned()).collect();
    for (prefix, names) in WITHOUT_VALUES {
        listed.extend(names.split(' ').map(|name| format!("{prefix}{name}")));
    }
    let matches = |entry: &str, method: &str| {
        entry.strip_suffix('*').map_or(entry == method, |prefix| method.starts_with(prefix))
    };
    let missing: Vec<_> = served.iter().filter(|method| !listed.iter().any(|entry| matches(entry, method))).collect();
    ensure!(missing.is_empty(), "give these methods a load, or list them in WITHOUT_VALUES: {missing:?}");
    let gone: Vec<_> = listed.iter().filter(|entry| !served.iter().any(|method| matches(entry, method))).collect();
    ensure!(gone.is_empty(), "no port serves these methods: {gone:?}");
    Ok(())
}
