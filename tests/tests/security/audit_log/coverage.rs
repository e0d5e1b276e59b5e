//! Under `--audit all`, every request that returns or changes a value has an event of its caller, on every port.
//!
//! The cases come from the tables of methods, routes and commands. One that is not listed here fails the test, or is
//! sent with generated arguments.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use kv_client::Client;
use kv_client::latest::access::QueryAuditRequest;
use kv_client::latest::admin::SetBalanceRequest;
use kv_tests::clients::raw;
use kv_tests::clients::schema::Schema;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::pb;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{create_key, events, one_node, run};

/// The methods and commands that neither return nor change a value. A Redis container stands for its subcommands.
const WITHOUT_VALUES: &str = "ListRoutes MemberList Alarm Status Defragment Authenticate AuthStatus \
    ACL ASKING AUTH BGREWRITEAOF BGSAVE CLIENT CLUSTER COMMAND CONFIG DISCARD ECHO HELLO INFO LASTSAVE LATENCY \
    MEMORY|HELP MEMORY|STATS MODULE MULTI PING PSUBSCRIBE PUBSUB PUNSUBSCRIBE QUIT READONLY READWRITE RESET ROLE SAVE \
    SELECT SENTINEL SLOWLOG|HELP SLOWLOG|LEN SLOWLOG|RESET SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE TIME UNSUBSCRIBE UNWATCH \
    WAIT WAITAOF";

/// The native methods that a pipeline also carries, each with its field there and a request.
const CALLS: &[(&str, &str, &str)] = &[
    ("Get", "get", "key=k"),
    ("Put", "put", "key=k value=1"),
    ("Delete", "delete", "key=k"),
    ("DeleteRange", "delete_range", "prefix=k"),
    ("Increment", "increment", "key=k delta=1"),
    ("CompareAndSet", "compare_and_set", "condition.key=k condition.value=other new_value=1"),
    ("BatchGet", "batch_get", "keys=k"),
    ("BatchWrite", "batch_write", "operations.put.key=k"),
    ("Transact", "transact", "header.session.client_id=# header.session.sequence=1 operations.put.key=k"),
    ("TakeSnapshot", "take_snapshot", "header.session.client_id=# header.session.sequence=1 keep_ms=1000"),
    ("ReleaseSnapshot", "release_snapshot", "all=1"),
    ("Scan", "scan", "page_size=10"),
];

/// The etcd methods, each with its route in the JSON gateway and a request.
const ETCD: &[(&str, &str, &str)] = &[
    ("Range", "kv/range", "key=k"),
    ("RangeStream", "", "key=k"),
    ("Put", "kv/put", "key=k value=1"),
    ("DeleteRange", "kv/deleterange", "key=k"),
    ("Txn", "kv/txn", "success.request_range.key=k"),
    ("Compact", "kv/compaction", "revision=1"),
    ("Watch", "watch", "create_request.key=k"),
    ("LeaseGrant", "lease/grant", "TTL=600"),
    ("LeaseRevoke", "lease/revoke", "ID=8"),
    ("LeaseKeepAlive", "lease/keepalive", "ID=7"),
    ("LeaseTimeToLive", "lease/timetolive", "ID=7"),
    ("LeaseLeases", "lease/leases", ""),
    ("Snapshot", "maintenance/snapshot", ""),
    ("Lock", "lock/lock", "name=lock lease=7"),
    ("Unlock", "lock/unlock", "key=lock/7"),
    ("Campaign", "election/campaign", "name=election lease=7 value=1"),
    ("Proclaim", "election/proclaim", "leader.name=election leader.key=election/7 leader.rev=1 leader.lease=7"),
    ("Leader", "election/leader", "name=election"),
    ("Observe", "election/observe", "name=election"),
    ("Resign", "election/resign", "leader.name=other leader.key=other/7 leader.rev=1 leader.lease=7"),
];

/// The REST operations on the keys of a keyspace, each with a query and a body.
const REST: &[(&str, &str, &str)] = &[
    ("get_key", "", ""),
    ("put_key", "", r#"{"value":"1"}"#),
    ("delete_key", "", ""),
    ("scan_keys", "", ""),
    ("count_keys", "", ""),
    ("delete_range", "?all=true", ""),
    ("increment_key", "", ""),
    ("batch_write", "", r#"{"operations":[{"key":"k","value":"1"}]}"#),
    ("transact", "", r#"{"conditions":[{"key":"k","value":"1"}],"operations":[{"key":"k","value":"1"}]}"#),
    ("batch_get", "", r#"{"keys":["k"]}"#),
    ("take_snapshot", "", ""),
    ("release_snapshot", "", ""),
    ("watch_keys", "", ""),
];

/// The Redis commands whose event has another name, or needs more than the command alone. Each has the name of its event
/// and the commands to send.
const REDIS_SEQUENCES: &[(&str, &str, &[&str])] = &[
    ("EXEC", "exec", &["MULTI", "GET k", "EXEC"]),
    ("FLUSHALL", "del", &["SET k 1", "FLUSHALL"]),
    ("FLUSHDB", "del", &["SET k 1", "FLUSHDB"]),
    ("MONITOR", "monitor", &["MONITOR"]),
    ("SLOWLOG|GET", "slowlog|get", &["SLOWLOG GET"]),
];

fn is_without_values(name: &str) -> bool {
    let container = name.split('|').next().unwrap_or(name);
    WITHOUT_VALUES.split_whitespace().any(|listed| listed == name || listed == container)
}

/// A secure node with the administrator `ann`, and the keyspaces `default`, `redis0` and `store`.
struct Fixture {
    cluster: Cluster,
    operator: Client,
    /// Ann's API key.
    key: String,
    redis_address: String,
}

impl Fixture {
    async fn start(settings: Settings, level: &str) -> Result<Self> {
        let mut cluster = Cluster::start(settings.secure().etcd_port("store")).await?;
        let redis_address = cluster.enable_redis_ports().await?.remove(0);
        run(&cluster, 1, "user create ann --admin --no-password", 0).await?;
        for command in ["update default", "create redis0", "create store --etcd"] {
            run(&cluster, 1, &format!("keyspace {command} --audit {level}"), 0).await?;
        }
        let key = create_key(&cluster, "ann").await?.key;
        Ok(Self { operator: cluster.client().await?, cluster, key, redis_address })
    }

    /// Returns the actions of all of a caller's requests in a keyspace so far. The cluster must have one node.
    async fn actions(&self, who: &str, keyspace: &str) -> Result<Vec<String>> {
        let admin = self.operator.admin().latest();
        // A change returns only when all earlier events are on disk.
        admin.set_balance(SetBalanceRequest { paused: false }).await?;
        let query = QueryAuditRequest { keyspace: keyspace.into(), limit: 10_000, ..Default::default() };
        let mut actions = Vec::new();
        for line in admin.query_audit(query).await?.lines {
            let event: Value = serde_json::from_str(&line)?;
            let field = |name: &str| event.get(name).and_then(Value::as_str).unwrap_or_default();
            if ["who", "from", "outcome"].map(field) == [who, "127.0.0.1", "asked"] {
                actions.push(field("does").to_owned());
            }
        }
        Ok(actions)
    }

    /// Requires that a request adds an event. Its result is kept until then, because it may hold a stream open.
    async fn expect_event<T: std::fmt::Debug>(
        &self,
        name: &str,
        [who, keyspace]: [&str; 2],
        request: impl Future<Output = Result<T>>,
    ) -> Result<()> {
        let before = self.actions(who, keyspace).await?.len();
        let result = request.await.with_context(|| name.to_owned())?;
        wait::until(&format!("an event of {name} in {keyspace}"), HANG_TIMEOUT, || async {
            ensure!(self.actions(who, keyspace).await?.len() > before, "the result was {result:?}");
            Ok(())
        })
        .await
    }

    async fn await_action(&self, who: &str, keyspace: &str, action: &str, count: usize) -> Result<()> {
        wait::until(&format!("{count} events of {action}"), HANG_TIMEOUT, || async {
            let actions = self.actions(who, keyspace).await?;
            ensure!(actions.iter().filter(|found| *found == action).count() >= count, "{actions:?}");
            Ok(())
        })
        .await
    }

    /// Sends ann's HTTP request. Returns the status line with the connection, because a stream's body never ends.
    async fn http(&self, address: &str, target: &str, body: &str) -> Result<(String, BufReader<TcpStream>)> {
        let mut stream = BufReader::new(TcpStream::connect(address).await?);
        let scheme = if target.contains(" /v3/") { "" } else { "Bearer " };
        let head = format!("{target} HTTP/1.1\r\nHost: {address}\r\nAuthorization: {scheme}{}\r\n", self.key);
        let content = format!("Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all((head + &content).as_bytes()).await?;
        let mut status = String::new();
        timeout(HANG_TIMEOUT, stream.read_line(&mut status)).await??;
        Ok((status, stream))
    }

    fn redis(&self) -> Result<redis::Connection> {
        let mut connection = redis::Client::open(format!("redis://{}", self.redis_address))?.get_connection()?;
        connection.set_read_timeout(Some(HANG_TIMEOUT))?;
        send(&mut connection, &format!("AUTH {}", self.key))?;
        Ok(connection)
    }
}

fn send(connection: &mut redis::Connection, line: &str) -> redis::RedisResult<redis::Value> {
    redis::Cmd::new().arg(line.split(' ').collect::<Vec<_>>()).query(connection)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_grpc_method_with_values_is_audited() -> Result<()> {
    let fixture = Fixture::start(one_node(), "all").await?;
    let channel = raw::channel(&fixture.cluster.node(1).address()).await?;
    let schema = Schema::load()?;
    let is_administrative = |name: &str| name.starts_with("kv.admin.") || name.starts_with("kv.access.");
    let unary = |fields: &str| format!("header.timeout_ms=30000 {fields}");
    let nested = |path: &str, fields: &str| unary(fields).split(' ').map(|field| format!("{path}.{field} ")).collect();
    for method in schema.client_methods().filter(|method| !is_administrative(method.full_name())) {
        let (keyspace, requests): (_, Vec<String>) = match method.name() {
            "Pipeline" => {
                ("default", CALLS.iter().map(|(_, call, fields)| nested(&format!("calls.{call}"), fields)).collect())
            }
            "ScanStream" => ("default", vec![nested("scan", "page_size=10")]),
            "Watch" => ("default", vec!["start.key=k".into(), "start.prefix=k".into()]),
            "Execute" => ("redis0", vec![unary("commands.words=GET commands.words=k")]),
            name if is_without_values(name) => continue,
            name => {
                let (.., fields) = CALLS.iter().find(|(listed, ..)| *listed == name).with_context(|| unlisted(name))?;
                ("default", vec![unary(fields)])
            }
        };
        for request in requests {
            let name = format!("{} {request}", method.name());
            fixture.expect_event(&name, ["operator", keyspace], method.call(&channel, &request)).await?;
        }
    }
    ensure!(events(&fixture.cluster, "watch --key k").await?.len() == 1, "only the watch of one key names it");
    fixture.cluster.finish_storm().await
}

fn unlisted(name: &str) -> String {
    format!("give {name} a request, or list it in WITHOUT_VALUES")
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rest_route_with_values_is_audited() -> Result<()> {
    let fixture = Fixture::start(one_node(), "all").await?;
    let address = fixture.cluster.node(1).http_address();
    let mut requests = vec![("GET /console/keys?keyspace={keyspace}&key=k".to_owned(), "")];
    for route in include_str!("../../../../kv-node/web/routes.txt").lines() {
        let [method, path, name, ..] = route.split([' ', '(']).collect::<Vec<_>>()[..] else { bail!("{route}") };
        // The other routes are administrative.
        if path.contains("{keyspace}") {
            let (_, query, body) = REST.iter().find(|(listed, ..)| *listed == name).with_context(|| unlisted(name))?;
            requests.push((format!("{method} {path}{query}"), *body));
        }
    }
    for (target, body) in requests {
        let target = target.replace("{keyspace}", "default").replace("{key}", "k").replace("{pin}", "all");
        fixture.expect_event(&target, ["user ann", "default"], fixture.http(&address, &target, body)).await?;
    }
    fixture.cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_etcd_method_with_values_is_audited_also_in_the_gateway() -> Result<()> {
    let fixture = Fixture::start(one_node(), "all").await?;
    let address = fixture.cluster.etcd_address(1, "store");
    wait::until("a lease", HANG_TIMEOUT, || async {
        Ok(fixture.cluster.etcd_client(1, "store").await?.call(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await?)
    })
    .await?;
    let channel = raw::tls_channel(&address, &fixture.cluster.secured().context("no secret")?.operator).await?;
    let schema = Schema::load_etcd()?;
    for method in schema.client_methods().filter(|method| !is_without_values(method.name())) {
        let name = method.name();
        let (_, route, request) = ETCD.iter().find(|(listed, ..)| *listed == name).with_context(|| unlisted(name))?;
        fixture.expect_event(name, ["operator", "store"], method.call(&channel, request)).await?;
        if !route.is_empty() {
            let (target, body) = (format!("POST /v3/{route}"), method.encode_json(request)?);
            fixture.expect_event(&target, ["user ann", "store"], fixture.http(&address, &target, &body)).await?;
        }
    }
    fixture.cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_redis_command_with_values_is_audited() -> Result<()> {
    // Every command is slow, so that SLOWLOG GET has values to show.
    let fixture = Fixture::start(one_node().line("slow_request = \"0.001ms\""), "all").await?;
    let mut connection = fixture.redis()?;
    let rows = include_str!("../../../../docs/redis/commands.md").lines();
    let names = rows.filter_map(|row| Some(row.strip_prefix("| `")?.split_once('`')?.0.replace(' ', "|")));
    let mut expected = BTreeSet::new();
    for name in names.filter(|name| !is_without_values(name)) {
        if let Some((_, action, commands)) = REDIS_SEQUENCES.iter().find(|(listed, ..)| *listed == name) {
            let before = fixture.actions("user ann", "redis0").await?.iter().filter(|found| found == action).count();
            let mut own = fixture.redis()?;
            for command in *commands {
                send(&mut own, command)?;
            }
            // A monitor sees this.
            send(&mut connection, "GET k")?;
            fixture.await_action("user ann", "redis0", action, before + 1).await.context(name)?;
            continue;
        }
        let info = send(&mut connection, &format!("COMMAND INFO {name}"))?;
        let arity = info.as_sequence().and_then(|commands| commands.first()?.as_sequence()?.get(1));
        let Some(redis::Value::Int(arity)) = arity else { bail!("{name} has no arity: {info:?}") };
        let arguments = " 1".repeat(usize::try_from(arity.abs())? - name.split('|').count());
        // With a string at the key, no command blocks. The event precedes any error about types or arguments.
        send(&mut connection, "SET 1 1")?;
        if let Err(error) = send(&mut connection, &(name.replace('|', " ") + &arguments)) {
            ensure!(!error.is_io_error(), "{name}: {error}");
        }
        expected.insert(name.to_lowercase());
    }
    ensure!(expected.len() > 200, "only {} commands were found", expected.len());
    let recorded: BTreeSet<String> = fixture.actions("user ann", "redis0").await?.into_iter().collect();
    let missing: Vec<_> = expected.difference(&recorded).collect();
    ensure!(missing.is_empty(), "these commands have no event: {missing:?}");
    fixture.cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_stream_gets_one_event_when_its_keyspace_begins_to_audit_reads() -> Result<()> {
    let fixture = Fixture::start(one_node(), "writes").await?;
    let _native = fixture.operator.watch().await?;
    let etcd = wait::until("the etcd port", HANG_TIMEOUT, || fixture.cluster.etcd_client(1, "store")).await?;
    let mut watch = etcd.watch(pb::WatchCreateRequest { key: "k".into(), ..Default::default() }).await?;
    ensure!(timeout(HANG_TIMEOUT, watch.receive()).await??.created);
    let (mut monitor, mut connection) = (fixture.redis()?, fixture.redis()?);
    send(&mut monitor, "MONITOR")?;
    send(&mut connection, "GET k")?;
    let streams =
        [("operator", "default", "watch"), ("operator", "store", "etcd_watch"), ("user ann", "redis0", "monitor")];
    for (who, keyspace, action) in streams {
        ensure!(fixture.actions(who, keyspace).await?.is_empty(), "{action} was recorded with the writes");
        run(&fixture.cluster, 1, &format!("keyspace update {keyspace} --audit all"), 0).await?;
        send(&mut connection, "GET k")?;
        fixture.await_action(who, keyspace, action, 1).await?;
    }
    send(&mut connection, "GET k")?;
    for (who, keyspace, action) in streams {
        let actions = fixture.actions(who, keyspace).await?;
        ensure!(actions.iter().filter(|found| *found == action).count() == 1, "{actions:?}");
    }
    fixture.cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_undeclared_keys_of_scripts_and_patterns_are_audited_with_their_user() -> Result<()> {
    // The shards have different leaders, so some jobs are evaluated by other nodes than the client's.
    let fixture = Fixture::start(Settings::default().shards(3), "all").await?;
    let mut connection = fixture.redis()?;
    for tag in ["a", "b", "c"] {
        send(&mut connection, &format!("EVAL return(redis.call('GET','read-{tag}')) 1 {tag}"))?;
        send(&mut connection, &format!("EVAL return(redis.call('SET','written-{tag}',1)) 1 {tag}"))?;
        let fails = format!("EVAL redis.call('GET','failed-{tag}')error('fails') 1 {tag}");
        ensure!(send(&mut connection, &fails).is_err());
        send(&mut connection, &format!("RPUSH {tag} {tag}"))?;
        send(&mut connection, &format!("SORT_RO {tag} ALPHA GET sorted-*"))?;
    }
    for (key, action) in [("read", "eval"), ("written", "eval"), ("failed", "eval"), ("sorted", "sort_ro")] {
        for tag in ["a", "b", "c"] {
            wait::until(&format!("an event of {key}-{tag}"), HANG_TIMEOUT, || async {
                let found = events(&fixture.cluster, &format!("ann --key {key}-{tag}")).await?;
                let event = found.first().context("there is none")?;
                ensure!(
                    event["who"] == "user ann" && event["from"] == "127.0.0.1" && event["does"] == action,
                    "{event}"
                );
                ensure!(event["keys"].as_array().is_some_and(|keys| keys.len() == 1), "{event}");
                Ok(())
            })
            .await?;
        }
    }
    fixture.cluster.finish_storm().await
}
