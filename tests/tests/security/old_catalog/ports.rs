//! Sends every data request of every port through node 2. The cases come from the gRPC and etcd schemas, the REST
//! routes and Redis's `COMMAND`, so a new method or route fails the test until it has a request here.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, stream};
use kv_proto::codec::BytesCodec;
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::{PipelineResponse, WatchResponse, pipeline_reply, watch_response};
use kv_resp::Reply;
use kv_tests::clients::raw;
use kv_tests::clients::schema::{Method, Schema};
use kv_tests::cluster::Cluster;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use kv_workloads::resp::exchange;
use prost::Message as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// The Redis, etcd and REST frontends retry a refused request for this long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The refusal of a release, which names the shards of the old keyspace.
const STALE_ROUTE: &str = "STALE_ROUTE";

const NATIVE_WATCH: &str = "kv.v1.KvService/Watch";

/// The methods that a node answers from its own state.
const LOCAL_METHODS: [&str; 4] = ["ListRoutes", "MemberList", "Authenticate", "AuthStatus"];

/// Requests by service and method, in the notation of [`Schema`].
const REQUESTS: &[(&str, &str)] = &[
    ("KvService/Get", "key=secret"),
    ("KvService/Put", "key=secret value=2"),
    ("KvService/Delete", "key=secret"),
    ("KvService/DeleteRange", "prefix=s"),
    ("KvService/Increment", "key=secret delta=1"),
    ("KvService/CompareAndSet", "condition.key=secret condition.exists=0 new_value=2"),
    ("KvService/BatchGet", "keys=secret"),
    ("KvService/BatchWrite", "operations.put.key=a;operations.put.key=b;operations.put.key=secret"),
    ("KvService/Transact", "conditions.key=secret conditions.exists=1 operations.put.key=a otherwise.put.key=b"),
    ("KvService/TakeSnapshot", "keep_ms=1000"),
    ("KvService/ReleaseSnapshot", "pin_id=1"),
    ("KvService/Scan", "page_size=10"),
    ("KvService/ScanStream", "scan.page_size=10"),
    ("KvService/Pipeline", "calls.put.header.timeout_ms=1000 calls.put.key=secret"),
    ("KvService/Watch", "watch_id=1 start.prefix=s"),
    ("RedisService/Execute", "commands.words=INCR commands.words=secret"),
    ("KV/Range", "key=secret"),
    ("KV/RangeStream", "key=secret"),
    ("KV/Put", "key=secret value=2"),
    ("KV/DeleteRange", "key=secret"),
    ("KV/Txn", "success.request_put.key=secret"),
    ("KV/Compact", "revision=1"),
    ("Watch/Watch", "create_request.key=secret"),
    ("Lease/LeaseGrant", "TTL=60"),
    ("Lease/LeaseRevoke", "ID=7"),
    ("Lease/LeaseKeepAlive", "ID=7"),
    ("Lease/LeaseTimeToLive", "ID=7"),
    ("Lease/LeaseLeases", ""),
    ("Maintenance/Alarm", ""),
    ("Maintenance/Status", ""),
    ("Maintenance/Defragment", ""),
    ("Maintenance/Snapshot", ""),
    ("Lock/Lock", "name=lock"),
    ("Lock/Unlock", "key=secret"),
    ("Election/Campaign", "name=election"),
    ("Election/Proclaim", "leader.name=election leader.key=secret leader.rev=2"),
    ("Election/Leader", "name=election"),
    ("Election/Observe", "name=election"),
    ("Election/Resign", "leader.name=election leader.key=secret leader.rev=2"),
];

/// The query and the body of each REST route on keys, by its handler.
const REST_REQUESTS: &[(&str, &str, &str)] = &[
    ("get_key", "", ""),
    ("put_key", "", r#"{"value": "2"}"#),
    ("delete_key", "", ""),
    ("scan_keys", "", ""),
    ("count_keys", "", ""),
    ("delete_range", "&prefix=s", ""),
    ("increment_key", "", r#"{"delta": 1}"#),
    ("batch_write", "", r#"{"operations": [{"op": "del", "key": "secret"}]}"#),
    (
        "transact",
        "",
        r#"{"conditions": [{"key": "secret", "exists": true}], "operations": [{"op": "del", "key": "secret"}]}"#,
    ),
    ("batch_get", "", r#"{"keys": ["secret"]}"#),
    ("take_snapshot", "", ""),
    ("release_snapshot", "", ""),
    ("watch_keys", "&limit=1", ""),
];

/// The clients of node 2. Those of gRPC and etcd are operators, so that no lack of permissions can refuse them.
pub(super) struct Caller<'a> {
    pub(super) cluster: &'a Cluster,
    /// The API key of the first tenant's user, for Redis and REST.
    pub(super) key: &'a str,
    /// The address of the Redis port.
    pub(super) redis: &'a str,
}

pub(super) async fn redis_connection(address: &str, key: &str) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    let reply = exchange(&mut stream, &[vec!["AUTH", key]], |_| ()).await?;
    ensure!(reply == Reply::OK, "{reply:?}");
    Ok(stream)
}

/// Sends a method's request, and returns its first response.
async fn call(channel: &Channel, method: &Method<'_>, within: Duration) -> Result<Result<Bytes, Status>> {
    let name = method.full_name();
    let listed = REQUESTS.iter().find(|(listed, _)| name.ends_with(&format!(".{listed}")));
    let message = method.encode(listed.with_context(|| format!("{name} has no request in this test"))?.1)?;
    let open_end = stream::pending().take(method.has_request_stream().into());
    let mut request = Request::new(stream::iter([message]).chain(open_end));
    request.set_timeout(within);
    let path = format!("/{name}").parse()?;
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await?;
    let first = async { grpc.streaming(request, path, BytesCodec).await?.into_inner().message().await };
    let first = timeout(within * 2, first).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")));
    let first = match first {
        Ok(first) => first.unwrap_or_default(),
        Err(status) => return Ok(Err(status)),
    };
    let failure = if method.name() == "Pipeline" {
        let response = PipelineResponse::decode(first.clone())?.replies.pop().and_then(|reply| reply.response);
        if let Some(pipeline_reply::Response::Failure(failure)) = response { Some(failure) } else { None }
    } else if name == NATIVE_WATCH {
        let response = WatchResponse::decode(first.clone())?.response;
        if let Some(watch_response::Response::Ended(failure)) = response { Some(failure) } else { None }
    } else {
        None
    };
    Ok(failure.map_or(Ok(first), |failure| Err(ServiceError::from_failure(failure).into())))
}

/// Returns a request for each command of a reply to `COMMAND`, or of its subcommands, that accesses keys.
fn redis_commands(reply: &Reply) -> Result<Vec<String>> {
    let Reply::Array(commands) = reply else { bail!("COMMAND has returned {reply:?}") };
    let mut lines = Vec::new();
    for command in commands {
        let Reply::Array(fields) = command else { bail!("COMMAND has listed {command:?}") };
        let [Reply::Bulk(name), Reply::Integer(arity), Reply::Array(flags), .., subcommands] = &fields[..] else {
            bail!("COMMAND has listed {command:?}")
        };
        lines.extend(redis_commands(subcommands)?);
        if ["write", "readonly", "movablekeys"].iter().any(|flag| flags.contains(&Reply::Status((*flag).into()))) {
            let first_argument = if name == "scan" { "0" } else { "secret" };
            let words = str::from_utf8(name)?.split('|').chain([first_argument]).chain(std::iter::repeat("1"));
            lines.push(words.take(usize::try_from(arity.unsigned_abs())?).collect::<Vec<_>>().join(" "));
        }
    }
    Ok(lines)
}

impl Caller<'_> {
    async fn native_channel(&self) -> Result<Channel> {
        raw::channel(&self.cluster.node(2).address()).await
    }

    async fn etcd_channel(&self) -> Result<Channel> {
        let operator = self.cluster.secured().context("the cluster is insecure")?.operator;
        raw::tls_channel(&self.cluster.etcd_address(2, "etcd"), &operator).await
    }

    async fn rest(&self, route: &str) -> Result<http::HttpResponse> {
        let [method, path, handler, ..] = route.split([' ', '(']).collect::<Vec<_>>()[..] else { bail!("{route}") };
        let listed = REST_REQUESTS.iter().find(|(listed, ..)| *listed == handler);
        let (_, query, body) = listed.with_context(|| format!("{handler} has no request in this test"))?;
        let path =
            path.replace("{keyspace}", "default").replace("{key}", "secret").replace("{pin}", "pin-3f9c01d27a6e84b5");
        let target = format!("{path}?timeout={}s{query}", REQUEST_TIMEOUT.as_secs());
        let bearer = format!("Authorization: Bearer {}", self.key);
        http::send_with(&self.cluster.node(2).http_address(), method, &target, &[&bearer], body).await
    }

    /// Waits until a write succeeds on every port.
    pub(super) async fn expect_service(&self) -> Result<()> {
        let (native, etcd) = (Schema::load()?, Schema::load_etcd()?);
        wait::until("node 2 to serve all ports", HANG_TIMEOUT, || async {
            for (schema, channel) in [(&native, self.native_channel().await?), (&etcd, self.etcd_channel().await?)] {
                let put = schema.client_methods().find(|method| method.name() == "Put").context("no method Put")?;
                call(&channel, &put, HANG_TIMEOUT / 2).await??;
            }
            let put = self.rest("PUT /v1/keyspaces/{keyspace}/keys/{key} put_key").await?;
            ensure!(put.status == 200, "{put:?}");
            let mut connection = redis_connection(self.redis, self.key).await?;
            let reply = exchange(&mut connection, &[vec!["SET", "own", "1"]], |_| ()).await?;
            ensure!(reply == Reply::OK, "{reply:?}");
            Ok(())
        })
        .await
    }

    /// Returns the gRPC, etcd and REST requests that get anything but a temporary refusal.
    pub(super) async fn served_requests(&self) -> Result<Vec<String>> {
        let (native, etcd) = (Schema::load()?, Schema::load_etcd()?);
        let channels = [self.native_channel().await?, self.etcd_channel().await?];
        let is_on_keys = |method: &Method<'_>| {
            let name = method.full_name();
            (name.starts_with("kv.v1.") || name.starts_with("kv.redis.")) && name != NATIVE_WATCH
        };
        let methods = native.client_methods().filter(is_on_keys).map(|method| (method, &channels[0]));
        let methods = methods.chain(etcd.client_methods().map(|method| (method, &channels[1])));
        let methods = methods.filter(|(method, _)| !LOCAL_METHODS.contains(&method.name()));
        let calls = methods.map(|(method, channel)| async move {
            let result = call(channel, &method, REQUEST_TIMEOUT).await?;
            let temporary = [tonic::Code::Unavailable, tonic::Code::DeadlineExceeded, tonic::Code::Cancelled];
            let is_refused = result.as_ref().is_err_and(|status| {
                temporary.contains(&status.code()) || ServiceError::from_status(status).reason() == STALE_ROUTE
            });
            anyhow::Ok((!is_refused).then(|| format!("{}: {result:?}", method.full_name())))
        });
        let routes = include_str!("../../../../kv-node/web/routes.txt").lines();
        let routes = routes.filter(|route| route.contains("/{keyspace}/")).map(|route| async move {
            let response = self.rest(route).await?;
            let is_refused = [503, 504].contains(&response.status) || response.body.contains(STALE_ROUTE);
            anyhow::Ok((!is_refused).then(|| format!("{route}: {response:?}")))
        });
        let (calls, routes) = tokio::try_join!(try_join_all(calls), try_join_all(routes))?;
        Ok(calls.into_iter().chain(routes).flatten().collect())
    }

    /// Returns the native watch, if it starts. It waits until node 2 has the new catalog.
    pub(super) async fn served_watch(&self) -> Result<Vec<String>> {
        let schema = Schema::load()?;
        let watch = schema.client_methods().find(|method| method.full_name() == NATIVE_WATCH).context("no Watch")?;
        let started = call(&self.native_channel().await?, &watch, HANG_TIMEOUT / 2).await?;
        Ok(started.into_iter().map(|_| NATIVE_WATCH.to_owned()).collect())
    }

    /// Returns the Redis commands that are evaluated. The others wait until node 2 has the new catalog.
    pub(super) async fn served_redis_commands(&self) -> Result<Vec<String>> {
        let mut connection = redis_connection(self.redis, self.key).await?;
        let lines = redis_commands(&exchange(&mut connection, &[vec!["COMMAND"]], |_| ()).await?)?;
        ensure!(lines.len() > 150, "only {} commands access keys", lines.len());
        let commands = lines.iter().map(|line| async move {
            let mut connection = redis_connection(self.redis, self.key).await?;
            let reply =
                timeout(HANG_TIMEOUT, exchange(&mut connection, &[line.split(' ').collect()], |_| ())).await??;
            let codes = ["LOADING", "NOTAPPLIED", "NOPERM"];
            let is_refused = matches!(&reply, Reply::Error(text) if codes.iter().any(|code| text.starts_with(code)));
            anyhow::Ok((!is_refused).then(|| format!("{line}: {reply:?}")))
        });
        Ok(try_join_all(commands).await?.into_iter().flatten().collect())
    }
}
