//! No number from a client causes a panic, neither in its request nor later as part of a catalog record.
//!
//! Redis arguments are tested in tests/redis/test_extreme_numbers.py, and the errors for invalid requests in
//! `bad_input`.

use anyhow::{Context as _, Result, bail, ensure};
use futures::stream;
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::settings_service_client::SettingsServiceClient;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, Setting, UpdateSettingsRequest};
use kv_proto::pb::v1::{
    ParticipateRequest, PipelineCall, PipelineRequest, RequestHeader, Session, TransactionStep, pipeline_call,
    pipeline_reply,
};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::clients::schema::Schema;
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::logs;
use kv_tests::cluster::settings::Settings;
use kv_tests::{http, wait};
use kv_tier::{HANG_TIMEOUT, choose};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Code;

/// In a signed field, `u64::MAX` is -1.
const GATE_NUMBERS: &[u64] = &[0, i32::MAX as u64, i64::MAX as u64, u64::MAX];
const LONG_NUMBERS: &[u64] = &[0, i32::MAX as u64, 1 << 31, 1 << 48, i64::MAX as u64, 1 << 63, u64::MAX - 1, u64::MAX];

/// Valid requests, so that a changed field is not refused for another reason. `H` is a header and `S` a session; `#` is
/// a number that no other request has. Methods that are not listed start from an empty request.
const REQUESTS: &[(&str, &str)] = &[
    ("Get", "H key=k"),
    ("Get", "H key=k read.consistency=3"),
    ("Get", "H key=k read.consistency=4 read.snapshot_timestamp=NOW"),
    ("Put", "H S key=# value=v"),
    ("Delete", "H S key=#"),
    ("DeleteRange", "H S prefix=#"),
    ("Increment", "H S key=n# delta=1"),
    ("CompareAndSet", "H S condition.key=# condition.commit_timestamp=1 new_value=v"),
    ("BatchGet", "H keys=k read.consistency=3"),
    ("BatchWrite", "H S operations.put.key=#"),
    ("BatchWrite", "H S conditions.key=# conditions.commit_timestamp=1 operations.expire.key=k"),
    ("Transact", "H S conditions.key=a# conditions.commit_timestamp=1 operations.put.key=b# otherwise.put.key=c#"),
    ("TakeSnapshot", "H S keep_ms=1000"),
    ("Scan", "H page_size=10 read.consistency=3"),
    ("ScanStream", "scan.header.timeout_ms=60000 scan.page_size=10 scan.count_only=1"),
    ("ScanStream", "scan.header.timeout_ms=60000 scan.page_size=10"),
    ("Pipeline", "calls.put.header.timeout_ms=60000 calls.put.key=#"),
    ("Pipeline", "calls.take_turn.header.timeout_ms=60000 calls.take_turn.header.reserve=# calls.take_turn.keys=#"),
    ("ListRoutes", "H"),
    ("Watch", "watch_id=1 start.prefix=k"),
    ("Execute", "H S commands.words=TIME"),
    ("CreateKeyspace", "name=k# shards=1"),
    ("UpdateKeyspace", "name=other"),
    ("UpdateNode", "node_id=1 weight=100"),
    ("SaveTenant", "name=t# create=1"),
    ("SaveUser", "name=ann create=1"),
    ("CreateKey", "user=ann"),
];

fn expand(fields: &str) -> String {
    fields.replacen("H S", "H header.session.client_id=# header.session.sequence=1", 1).replacen(
        "H",
        "header.timeout_ms=60000",
        1,
    )
}

fn ensure_no_panic(cluster: &Cluster, after: &str) -> Result<()> {
    for node in cluster.nodes() {
        ensure!(!logs::contains(&node.log(), "panicked")?, "node {} panicked after {after}", node.number());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_numeric_field_of_grpc_or_rest_causes_a_panic() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let other = CreateKeyspaceRequest { name: "other".into(), shards: 1, ..Default::default() };
    cluster.admin().await?.create_keyspace(other).await?;
    grpc_fields(&cluster).await?;
    rest_parameters(&cluster).await?;
    cluster.client().await?.put("still", "serving").await?;
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn extreme_durations_and_commit_timestamps_are_refused_or_served() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let address = cluster.node(1).address();
    let set = vec![Setting { name: "slow_request".into(), value: format!("{}s 1000ms", u64::MAX) }];
    let update = UpdateSettingsRequest { set, reset: Vec::new() };
    let mut settings = SettingsServiceClient::new(raw::channel(&address).await?);
    let error = raw::refusal(settings.update_settings(with_change_timeout(update)).await)?;
    ensure!(matches!(error, ServiceError::Invalid { .. }), "{error:?}");

    let longest = format!("{}s", u64::MAX);
    let ran = kvctl::kvctl(&cluster.endpoints(), &["lock", "name", "--wait", &longest, "--", "echo", "held"]).await?;
    ensure!(ran.stdout.contains("held"), "{}", ran.stderr);

    // After a commit at the last timestamp, all versions of a shard would be equal.
    let session = Session { client_id: vec![1; 16].into(), sequence: 1, lowest_unfinished: 0 };
    let finish = ParticipateRequest {
        header: raw::header().map(|header| RequestHeader { shard_id: 2, session: Some(session), ..header }),
        step: TransactionStep::Finish.into(),
        commit_timestamp: u64::MAX,
        ..Default::default()
    };
    let calls = vec![PipelineCall { id: 1, request: Some(pipeline_call::Request::Participate(finish)) }];
    let mut replies = raw::kv(&address)
        .await?
        .pipeline(stream::iter([PipelineRequest { calls, ..Default::default() }]))
        .await?
        .into_inner();
    let reply = timeout(HANG_TIMEOUT, replies.message()).await??.and_then(|mut message| message.replies.pop());
    let Some(pipeline_reply::Response::Failure(failure)) = reply.and_then(|reply| reply.response) else {
        bail!("the commit timestamp was accepted");
    };
    let error = ServiceError::from_failure(failure);
    ensure!(error.to_string().contains("commit_timestamp"), "{error}");
    cluster.finish_storm().await
}

/// Sends each number in each numeric field of each client method.
async fn grpc_fields(cluster: &Cluster) -> Result<()> {
    let schema = Schema::load()?;
    let channel = raw::channel(&cluster.node(1).address()).await?;
    let mut fields_tried = 0;
    for method in schema.client_methods() {
        let listed = REQUESTS.iter().filter(|(name, _)| *name == method.name());
        let mut requests: Vec<String> = listed.map(|(_, fields)| expand(fields)).collect();
        if requests.is_empty() {
            requests.push(String::new());
        }
        for request in requests {
            let request = request.replace("NOW", &snapshot(cluster, request.contains("NOW")).await?.to_string());
            if !request.is_empty() {
                let what = format!("{} {request} to succeed", method.name());
                wait::until(&what, HANG_TIMEOUT, || async { Ok(method.call(&channel, &request).await??) }).await?;
            }
            for field in method.numeric_fields(&request) {
                for number in choose(GATE_NUMBERS, LONG_NUMBERS) {
                    let fields = format!("{request} {field}={number}");
                    let what = format!("{} {fields}", method.name());
                    let result = method.call(&channel, &fields).await.with_context(|| what.clone())?;
                    ensure!(
                        result.as_ref().err().is_none_or(|status| status.code() != Code::Internal),
                        "{what}: {result:?}"
                    );
                }
                ensure_no_panic(cluster, &format!("{} {field}", method.name()))?;
                fields_tried += 1;
            }
        }
    }
    ensure!(fields_tried > 300, "only {fields_tried} fields were found");
    Ok(())
}

/// The timestamp of a new snapshot of the default keyspace, or 0 if none is needed.
async fn snapshot(cluster: &Cluster, is_needed: bool) -> Result<u64> {
    if !is_needed {
        return Ok(0);
    }
    let request = kv_proto::pb::v1::TakeSnapshotRequest { header: raw::header(), keep_ms: 60_000, since: 0, pin: None };
    Ok(raw::kv(&cluster.node(1).address()).await?.take_snapshot(request).await?.into_inner().snapshot_timestamp)
}

/// Sends numbers and durations in each parameter of the routes that read, or that write keys.
async fn rest_parameters(cluster: &Cluster) -> Result<()> {
    let address = cluster.node(1).http_address();
    let values = [
        "-9223372036854775808",
        "2147483647",
        "18446744073709551615",
        "18446744073709551615s",
        "18446744073709551615s1000ms",
        "1e308",
    ];
    for line in include_str!("../../../kv-node/web/routes.txt").lines() {
        let words: Vec<&str> = line.split([' ', '(', ')', ',']).filter(|word| !word.is_empty()).collect();
        let [method, path, _, parameters @ ..] = &words[..] else { continue };
        if *method != "GET" && !path.starts_with("/v1/keyspaces/{keyspace}/") {
            continue;
        }
        let path = path.replace("{keyspace}", "default").replace("{key}", "k");
        for parameter in parameters.iter().chain(&["timeout"]) {
            for value in values {
                let placeholder = format!("{{{parameter}}}");
                let target = if path.contains(&placeholder) {
                    path.replace(&placeholder, value)
                } else {
                    format!("{}?{parameter}={value}", path.replace(['{', '}'], ""))
                };
                let status = status_line(&address, method, &target).await.with_context(|| target.clone())?;
                ensure!(status.starts_with("HTTP/") && !status.contains(" 500"), "{method} {target}: {status}");
            }
        }
    }
    ensure_no_panic(cluster, "the REST requests")
}

/// Reads only the status line, because the body of a watch never ends.
async fn status_line(address: &str, method: &str, target: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(format!("{method} {target} HTTP/1.1\r\nHost: {address}\r\n\r\n").as_bytes()).await?;
    let mut line = String::new();
    timeout(HANG_TIMEOUT, BufReader::new(stream).read_line(&mut line)).await??;
    Ok(line)
}

#[tokio::test(flavor = "multi_thread")]
async fn catalog_records_with_extreme_values_cause_no_panic_before_or_after_a_restart() -> Result<()> {
    let backups = tempfile::tempdir()?;
    let settings = Settings::default().nodes(2).shards(1).line(format!("backup_folder = {:?}", backups.path()));
    let mut cluster = Cluster::start(settings).await?;
    let schema = Schema::load()?;
    let channel = raw::channel(&cluster.node(1).address()).await?;
    let schedule = |name: &str, fields: &str| {
        let target = backups.path().join(name);
        let fields = format!("name={name} target={} archive=1 {fields}", target.display());
        fields.split(' ').map(|field| format!("schedule.{field} ")).collect::<String>()
    };
    // The longest interval and the latest start that are accepted.
    let rare =
        schedule("rare", "every_seconds=3162240000 full_every_seconds=MAX keep_seconds=MAX bytes_per_second=MAX");
    let late = schedule("late", "every_seconds=60 first_ms=253402300799999 bytes_per_second=1");
    let records = [
        ("SaveTenant", "name=acme create=1 operations_per_second=MAX bytes=MAX connections=MAX"),
        ("CreateKeyspace", "name=aged shards=1 replicas=1 tenant=acme max_age_seconds=MAX"),
        ("UpdateKeyspace", "name=aged split_bytes=MAX"),
        ("SaveUser", "name=ann create=1"),
        ("CreateKey", "user=ann valid_seconds=MAX"),
        ("CreateBackupSchedule", rare.as_str()),
        ("CreateBackupSchedule", late.as_str()),
        ("UpdateSettings", "set.name=slow_request set.value=MAXs"),
        ("UpdateSettings", "set.name=node_silence_max set.value=MAXs"),
        ("UpdateSettings", "set.name=merge_after set.value=MAXs"),
        ("UpdateSettings", "set.name=snapshot_bytes_per_second set.value=MAX"),
        ("UpdateSettings", "set.name=check_bytes_per_second set.value=MAX"),
        ("UpdateSettings", "set.name=trace_one_in set.value=4294967295"),
        ("UpdateSettings", "set.name=requests_max set.value=4294967295"),
    ];
    for (name, fields) in records {
        let method = schema.client_methods().find(|method| method.name() == name).context(name)?;
        let fields = fields.replace("=MAX", &format!("={}", u64::MAX));
        method.call(&channel, &fields).await?.with_context(|| format!("{name} {fields}"))?;
    }
    wait::until("the first backup", HANG_TIMEOUT, || async {
        let listed = raw::admin(&cluster.node(1).address())
            .await?
            .list_backup_schedules(kv_proto::pb::admin::v1::ListBackupSchedulesRequest {})
            .await?;
        let schedules = listed.into_inner().schedules;
        ensure!(schedules.iter().flat_map(|schedule| &schedule.state).any(|state| state.done_ms > 0), "{schedules:?}");
        Ok(())
    })
    .await?;
    use_records(&cluster, &schema).await?;
    cluster.kill_all().await?;
    cluster.start_all().await?;
    use_records(&cluster, &schema).await?;
    cluster.finish_storm().await
}

/// Makes every node apply and display the records.
async fn use_records(cluster: &Cluster, schema: &Schema) -> Result<()> {
    let put = schema.client_methods().find(|method| method.name() == "Put").context("Put")?;
    for node in cluster.nodes() {
        // One of the nodes forwards the write with the TTL that the keyspace's policy gave it.
        let channel = raw::channel(&node.address()).await?;
        let write = || async { Ok(put.call(&channel, "header.timeout_ms=60000 header.keyspace=aged key=k").await??) };
        wait::until("a write under the policy", HANG_TIMEOUT, write).await?;
        let pages = ["overview", "alerts", "keyspaces", "keys?keyspace=aged", "slow", "settings", "users", "backups"];
        let pages = pages.map(|page| format!("/console/{page}"));
        for path in pages.iter().map(String::as_str).chain(["/metrics", "/v1/doctor", "/v1/backup-schedules"]) {
            let (status, body) = http::get(&node.http_address(), path).await.with_context(|| path.to_owned())?;
            ensure!(status != 500, "{path}: {body}");
        }
    }
    for command in
        [&["doctor"][..], &["backup", "schedule", "list"], &["key", "list"], &["keyspace", "list"], &["tenant", "list"]]
    {
        let ran = kvctl::kvctl(&cluster.endpoints(), command).await?;
        ensure!(!ran.stderr.contains("panicked"), "kvctl {command:?}: {}", ran.stderr);
    }
    ensure_no_panic(cluster, "the records were used")
}
