//! Every administrative change has an event that says who changed what, also if its client leaves or its node crashes.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kv_client::latest::access::{
    CreateNodeTokenRequest, DeleteKeyRequest, ExportTenantKeysRequest, ImportTenantKeysRequest, ListUsersRequest,
    QueryAuditRequest, SaveUserRequest,
};
use kv_proto::codec::BytesCodec;
use kv_proto::encoded::encode;
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::access::v1::access_service_client::AccessServiceClient;
use kv_proto::rpc::Rpc as _;
use kv_tests::clients::raw;
use kv_tests::clients::schema::Schema;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::network::rules::{Party, Rule};
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use serde_json::Value;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request};

use super::{create_key, events, one_node, run};

/// The time in which a change has been committed, and the node that forwarded it does not know that yet.
const RESPONSE_DELAY: Duration = Duration::from_millis(500);

/// The beginnings of the names of the administrative methods that change nothing.
const READS: &str = "Get List Query Verify Explain Fetch Check Test CreateDataKey OpenDataKey Login";

/// Only nodes call the first two. The others depend on each other, so they are called separately.
const NOT_GENERATED: [&str; 4] = ["RecordTenantKeyUse", "ExchangeAlerts", "ExportTenantKeys", "ImportTenantKeys"];

#[tokio::test(flavor = "multi_thread")]
async fn a_change_has_its_event_after_its_client_has_left_or_its_node_has_crashed() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1).secure().breakable().rare_elections()).await?;
    let rules = cluster.network().context("the network has no proxies")?.rules().clone();
    let admin = cluster.client().await?.admin().latest().timeout(HANG_TIMEOUT);
    let user = |name: &str| SaveUserRequest { name: name.into(), create: true, ..Default::default() };
    for (name, crashes) in [("left", false), ("crashed", true)] {
        let leader = usize::try_from(cluster.admin().await?.leader(SYSTEM_SHARD.0).await?)?;
        let contacted = leader % 3 + 1;
        let [at_leader, at_contacted] =
            [leader, contacted].map(|node| admin.clone().only(&cluster.node(node).address()));
        // This opens the connection over which the next change is forwarded.
        at_contacted.save_user(user(&format!("before-{name}"))).await?;
        let slow = Rule { delay: RESPONSE_DELAY, ..Rule::default() };
        rules.begin(vec![(Party::Node(leader), Party::Node(contacted), slow)]);

        let mut change = Box::pin(at_contacted.save_user(user(name)));
        let committed = wait::until("the leader to have the user", HANG_TIMEOUT, || async {
            let users = at_leader.list_users(ListUsersRequest {}).await?.users;
            ensure!(users.iter().any(|user| user.name == name), "{users:?}");
            Ok(())
        });
        tokio::select! {
            committed = committed => committed?,
            // On a slow machine, the response may be seen first.
            response = &mut change => drop(response?),
        }
        if crashes {
            cluster.node_mut(contacted).kill().await?;
        }
        drop(change);
        rules.heal();
        cluster.start_missing().await?;
        cluster.ready().await?;

        for name in [name.to_owned(), format!("before-{name}")] {
            let found = events(&cluster, &format!("name=\"{name}\"")).await?;
            let [event] = &found[..] else { bail!("the creation of {name} has the events {found:?}") };
            ensure!(event["who"] == "operator" && event["node"] == contacted, "{event}");
            ensure!(
                event["outcome"] == "ok" || (event["outcome"] == "asked" && !name.starts_with("before")),
                "{event}"
            );
        }
    }
    wait::until("all logs to be verified", HANG_TIMEOUT, || run(&cluster, 1, "audit verify", 0)).await?;
    let joins = events(&cluster, "Join").await?;
    ensure!(joins.iter().filter(|event| event["outcome"] == "ok").count() >= 2, "{joins:?}");
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_belongs_to_the_time_of_its_result_and_without_one_its_outcome_is_unknown() -> Result<()> {
    let mut cluster = Cluster::start(one_node()).await?;
    let admin = cluster.client().await?.admin().latest();
    let file = cluster.node(1).data_dir().join(format!("audit/{:020}.jsonl", 1));
    let (name, result_line, result_ms) = wait::until("a change that spans two milliseconds", HANG_TIMEOUT, || async {
        let name = format!("user{}", rand::random::<u64>());
        admin.save_user(SaveUserRequest { name: name.clone(), create: true, ..Default::default() }).await?;
        let text = fs::read_to_string(&file)?;
        let lines: Vec<&str> = text.lines().filter(|line| line.contains(&name)).collect();
        let [intent, result] = lines[..] else { bail!("{lines:?}") };
        let time = |line: &str| serde_json::from_str::<Value>(line)?["time_ms"].as_u64().context("no time");
        ensure!(time(intent)? < time(result)?);
        Ok((name, result.to_owned(), time(result)?))
    })
    .await?;
    for (since_ms, until_ms, expected) in [(0, result_ms, 0), (result_ms, 0, 1)] {
        let query = QueryAuditRequest { since_ms, until_ms, text: name.clone(), ..Default::default() };
        let lines = admin.query_audit(query).await?.lines;
        ensure!(lines.len() == expected, "from {since_ms} until {until_ms}: {lines:?}");
    }

    // The file ends as if the node had crashed during the commit.
    let address = cluster.node(1).http_address();
    ensure!(!http::get(&address, "/console/audit").await?.1.contains("outcome unknown"));
    cluster.node_mut(1).kill().await?;
    fs::write(&file, fs::read_to_string(&file)?.split_once(&result_line).context("the result is gone")?.0)?;
    cluster.restart(1).await?;
    let (_, page) = http::get(&address, "/console/audit").await?;
    ensure!(page.matches("outcome unknown").count() == 1, "{page}");
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_cannot_write_its_audit_log_makes_no_change() -> Result<()> {
    const FILE_BYTES: usize = 16 << 20;
    let mut cluster = Cluster::start(one_node().secure()).await?;
    let directory = cluster.node(1).data_dir().join("audit");
    let (file, moved) = (directory.join(format!("{:020}.jsonl", 1)), directory.with_file_name("moved"));
    // The event of the next start fills the open file, and the node cannot create another without the directory.
    cluster.node_mut(1).stop().await?;
    let lines = fs::read_to_string(&file)?;
    fs::write(&file, format!("{}\n{lines}", " ".repeat(FILE_BYTES - lines.len() - 2)))?;
    cluster.restart(1).await?;
    wait::until("the event of the start", HANG_TIMEOUT, || async {
        ensure!(fs::metadata(&file)?.len() > FILE_BYTES as u64);
        Ok(())
    })
    .await?;
    fs::rename(&directory, &moved)?;
    let channel = raw::channel(&cluster.node(1).address()).await?;
    let request = SaveUserRequest { name: "ann".into(), create: true, ..Default::default() };
    let refusal = raw::refusal(AccessServiceClient::new(channel).save_user(request).await)?;
    ensure!(refusal.to_string().contains("cannot write its audit log") && refusal.retry().helps(), "{refusal}");

    fs::rename(&moved, &directory)?;
    // This would fail if the user existed.
    run(&cluster, 1, "user create ann --no-password", 0).await?;
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_administrative_method_that_changes_something_has_one_event() -> Result<()> {
    let cluster = Cluster::start(one_node().secure()).await?;
    let channel = raw::channel(&cluster.node(1).address()).await?;
    let schema = Schema::load()?;
    let mut called = Vec::new();
    for method in schema.client_methods() {
        let name = method.name();
        let is_administrative =
            ["kv.admin.", "kv.access."].iter().any(|package| method.full_name().starts_with(package));
        if !is_administrative || READS.split(' ').any(|start| name.starts_with(start)) || NOT_GENERATED.contains(&name)
        {
            continue;
        }
        // Most of the empty requests are refused, which is recorded too.
        let request = if name == "SetSecurity" { "mode=3" } else { "" };
        called.push((name.to_owned(), method.call(&channel, request).await?));
    }
    let admin = cluster.client().await?.admin().latest().timeout(HANG_TIMEOUT);
    let passphrase = "only for this test".to_owned();
    let export = ExportTenantKeysRequest { name: String::new(), passphrase: passphrase.clone() };
    let keys = admin.export_tenant_keys(export).await?.keys;
    admin.import_tenant_keys(ImportTenantKeysRequest { keys, passphrase }).await?;
    called.extend(["ExportTenantKeys", "ImportTenantKeys"].map(|name| (name.to_owned(), Ok(()))));
    ensure!(called.len() > 35, "only {} methods were found", called.len());
    let events = events(&cluster, "operator --limit 1000").await?;
    called.retain(|(name, result)| {
        let own: Vec<_> = events.iter().filter(|event| event["does"] == *name).collect();
        !matches!(own[..], [event] if (event["outcome"] == "ok") == result.is_ok() && event["outcome"] != "asked")
    });
    ensure!(called.is_empty(), "these calls lack an event with their outcome: {called:#?}");
    cluster.finish_storm().await
}

fn with_key<T>(message: T, key: &str) -> Result<Request<T>> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {key}").parse()?);
    Ok(request)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_whose_api_key_is_deleted_before_its_request_ends_is_refused() -> Result<()> {
    let cluster = Cluster::start(one_node().secure()).await?;
    run(&cluster, 1, "user create ann --admin --no-password", 0).await?;
    let key = create_key(&cluster, "ann").await?;
    let tls = cluster.secured().context("the cluster is not secure")?.anonymous_connector()?;
    let channel = raw::tls_channel(&cluster.node(1).address(), &tls).await?;
    let (sender, messages) = tokio::sync::mpsc::channel(1);
    // The node authorizes this call by its headers, and then waits for its message.
    let slow_call = async {
        let mut grpc = tonic::client::Grpc::new(channel.clone());
        grpc.ready().await?;
        let request = with_key(ReceiverStream::new(messages), &key.key)?;
        let response = grpc.client_streaming(request, CreateNodeTokenRequest::PATH.parse()?, BytesCodec).await;
        anyhow::Ok(response.err().map(|status| status.code()))
    };
    let deletion = async {
        let sender = sender;
        let mut access = AccessServiceClient::new(channel.clone());
        access.list_users(with_key(ListUsersRequest {}, &key.key)?).await?;
        access.delete_key(with_key(DeleteKeyRequest { key_id: key.key_id.clone() }, &key.key)?).await?;
        anyhow::Ok(sender.send(encode(&CreateNodeTokenRequest::default())).await?)
    };
    let (refusal, ()) = tokio::try_join!(slow_call, deletion)?;
    ensure!(refusal == Some(Code::Unauthenticated), "{refusal:?}");
    // The event names the caller, although it has deleted its own key.
    let found = events(&cluster, "DeleteKey").await?;
    let [deletion] = &found[..] else { bail!("the deletion has the events {found:?}") };
    ensure!(deletion["who"] == "user ann", "{deletion}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_shows_passwords_being_set_tenants_and_all_grants_or_else_a_mark() -> Result<()> {
    let cluster = Cluster::start(one_node().secure()).await?;
    run(&cluster, 1, "tenant create shop", 0).await?;
    run(&cluster, 1, "user create ann --no-password", 0).await?;
    let admin = cluster.client().await?.admin().latest();
    let ann = || SaveUserRequest { name: "ann".into(), ..Default::default() };
    for (request, field) in [
        (SaveUserRequest { password: Some("correct horse".into()), ..ann() }, "set_password=true"),
        (SaveUserRequest { clear_password: true, ..ann() }, "clear_password=true"),
        (SaveUserRequest { tenant: Some("shop".into()), ..ann() }, r#"tenant="shop""#),
        (SaveUserRequest { tenant: Some(String::new()), ..ann() }, r#"tenant="""#),
    ] {
        admin.save_user(request).await?;
        let last = events(&cluster, "SaveUser --limit 1").await?;
        ensure!(last[0]["on"] == format!("name=\"ann\" create=false {field}"), "{last:?}");
    }
    for (prefixes, end) in [(30, r#""manage"]"#), (200, " bytes]")] {
        let grants: String = (0..prefixes).map(|number| format!(" --grant read:default:{number:0100}")).collect();
        run(&cluster, 1, &format!("role create role{prefixes}{grants} --grant manage"), 0).await?;
        let last = events(&cluster, "SaveRole --limit 1").await?;
        ensure!(last[0]["on"].as_str().is_some_and(|on| on.ends_with(end)), "{last:?}");
    }
    cluster.finish().await
}
