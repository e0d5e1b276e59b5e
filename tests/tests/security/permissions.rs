//! Rights at the edges: every call of the schema, users that share an id, what happens while a node is away.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::future::join_all;
use kv_client::latest::access::{
    CreateKeyRequest, DeleteUserRequest, LoginRequest, NamedGrant, SaveRoleRequest, SaveUserRequest, Verb,
};
use kv_proto::codec::BytesCodec;
use kv_proto::pb::access::v1::GetCallerRequest;
use kv_proto::pb::access::v1::access_service_client::AccessServiceClient;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::{PutRequest, ScanRequest, ScanStreamRequest, Session};
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::limit;
use prost::Message as _;
use prost_types::FileDescriptorSet;
use tonic::transport::Channel;
use tonic::{Code, Request};

const WITHIN: Duration = Duration::from_secs(30);

const PASSWORD: &str = "correct horse";

/// A user with one role of its own, and a key for it.
async fn user(cluster: &Cluster, name: &str, verbs: &[Verb]) -> Result<String> {
    let admin = cluster.client().await?.admin().latest();
    let verbs = verbs.iter().map(|verb| i32::from(*verb)).collect::<Vec<_>>();
    let grant = NamedGrant { verbs, keyspace: String::new(), prefix: Bytes::new() };
    let add = if grant.verbs.is_empty() { vec![] } else { vec![grant] };
    admin.save_role(SaveRoleRequest { name: name.into(), create: true, add, remove: vec![] }).await?;
    let (password, add_roles) = (Some(PASSWORD.to_owned()), vec![name.to_owned()]);
    let request = SaveUserRequest { name: name.into(), create: true, password, add_roles, ..Default::default() };
    admin.save_user(request).await?;
    Ok(admin.create_key(CreateKeyRequest { user: name.into(), ..Default::default() }).await?.key)
}

fn by<T>(message: T, shown: &str) -> Result<Request<T>> {
    let mut request = Request::new(message);
    if !shown.is_empty() {
        request.metadata_mut().insert("authorization", format!("Bearer {shown}").parse()?);
    }
    request.set_timeout(limit(Duration::from_secs(10)));
    Ok(request)
}

/// As a client that proves nothing by its connection.
async fn channel(cluster: &Cluster, number: usize) -> Result<Channel> {
    raw::channel_by(&cluster.node(number).address(), &cluster.secured().expect("it is closed").stranger()?).await
}

/// What a call without a message is answered.
async fn code(channel: &Channel, path: &str, shown: &str) -> Result<Code> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await?;
    let answer = grpc.unary(by(Bytes::new(), shown)?, path.parse()?, BytesCodec).await;
    Ok(answer.err().map_or(Code::Ok, |status| status.code()))
}

#[tokio::test]
async fn no_call_of_the_schema_is_open_to_whom_it_is_not_for() -> Result<()> {
    let cluster = Cluster::start(Settings::default().closed().nodes(1)).await?;
    let (nobody, observer) =
        (user(&cluster, "nobody", &[]).await?, user(&cluster, "observer", &[Verb::Observe]).await?);
    let (stranger, operator) = (channel(&cluster, 1).await?, raw::channel(&cluster.node(1).address()).await?);
    let files = FileDescriptorSet::decode(kv_proto::FILE_DESCRIPTOR_SET)?.file;
    let mut seen = 0;
    for file in &files {
        for service in &file.service {
            for method in &service.method {
                let (service, name) = (service.name(), method.name());
                let path = format!("/{}.{service}/{name}", file.package());
                let is_of_nodes = ["PeerService", "TransportService"].contains(&service);
                // Each of its calls is looked at by itself; whoever joins shows a token.
                if ["Pipeline", "Join", "Login"].contains(&name) {
                    continue;
                }
                seen += 1;
                let found = code(&stranger, &path, "").await?;
                ensure!(found == Code::Unauthenticated, "{path} answers a stranger: {found:?}");
                let found = code(&stranger, &path, &nobody).await?;
                let tells_of_the_caller = ["GetCaller", "ListRoutes", "GetNodeStatus"].contains(&name);
                let is_refused = matches!(found, Code::PermissionDenied | Code::InvalidArgument);
                // Each watch that is asked for is looked at by itself.
                let judges_later = name == "Watch";
                ensure!(
                    is_refused || tells_of_the_caller || judges_later,
                    "{path} answers a user without roles: {found:?}"
                );
                let changes = !["Get", "List", "Query", "Check"].iter().any(|word| name.starts_with(word));
                if service == "AdminService" && changes {
                    let found = code(&stranger, &path, &observer).await?;
                    ensure!(found == Code::PermissionDenied, "{path} answers who may only observe: {found:?}");
                }
                if is_of_nodes {
                    let found = code(&operator, &path, "").await?;
                    ensure!(found == Code::PermissionDenied, "{path} takes an operator for a node: {found:?}");
                }
            }
        }
    }
    ensure!(seen > 50, "{seen} calls were tried");
    cluster.finish().await
}

#[tokio::test]
async fn tokens_outlive_restarts_and_a_user_that_went_while_a_node_was_away_is_gone_there_too() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().closed().expect("is not reachable")).await?;
    let mut tokens = Vec::new();
    for name in ["ann", "ben"] {
        user(&cluster, name, &[Verb::Observe]).await?;
        let request = LoginRequest { user: name.into(), password: PASSWORD.into() };
        tokens.push(AccessServiceClient::new(channel(&cluster, 1).await?).login(request).await?.into_inner().token);
    }
    let knows = async |cluster: &Cluster, number: usize, token: &str| {
        let asked = by(GetCallerRequest {}, token)?;
        anyhow::Ok(AccessServiceClient::new(channel(cluster, number).await?).get_caller(asked).await)
    };
    cluster.node_mut(3).stop().await?;
    cluster.client().await?.admin().latest().delete_user(DeleteUserRequest { name: "ben".into() }).await?;
    for number in [1, 2] {
        cluster.node_mut(number).stop().await?;
    }
    for number in 1..=3 {
        cluster.node_mut(number).start().await?;
    }
    wait::until("the user to be gone on every node, and the other one not", limit(WITHIN), async || {
        for number in 1..=3 {
            ensure!(knows(&cluster, number, &tokens[0]).await?.is_ok(), "node {number} forgot ann");
            let ben = knows(&cluster, number, &tokens[1]).await?;
            ensure!(ben.is_err_and(|status| status.code() == Code::Unauthenticated), "node {number} knows ben");
        }
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test]
async fn nobody_writes_under_the_session_of_another_user() -> Result<()> {
    let cluster = Cluster::start(Settings::default().closed().nodes(1)).await?;
    let mut kv = KvServiceClient::new(channel(&cluster, 1).await?);
    for name in ["ann", "ben"] {
        let key = user(&cluster, name, &[Verb::Write]).await?;
        // The same for both, as if one had read it.
        let session = Session { client_id: vec![7; 16].into(), sequence: 1, lowest_unfinished: 1 };
        let mut header = raw::header();
        header.iter_mut().for_each(|header| header.session = Some(session.clone()));
        let put = PutRequest { header, key: name.into(), value: name.into(), ..Default::default() };
        for _ in 0..2 {
            kv.put(by(put.clone(), &key)?).await?;
        }
    }
    let client = cluster.client().await?;
    for name in ["ann", "ben"] {
        ensure!(client.get(name).await?.is_some_and(|entry| entry.value == name), "the write of {name} is lost");
    }
    cluster.finish().await
}

#[tokio::test]
async fn a_scan_ends_once_its_user_may_no_longer_read() -> Result<()> {
    let cluster = Cluster::start(Settings::default().closed().nodes(1)).await?;
    let client = cluster.client().await?;
    for number in 0..100 {
        client.put(format!("{number}"), vec![b'x'; 200_000]).await?;
    }
    let key = user(&cluster, "ann", &[Verb::Read]).await?;
    let scan = ScanRequest { header: raw::header(), page_size: 1, ..Default::default() };
    let mut kv = KvServiceClient::new(channel(&cluster, 1).await?);
    let asked = by(ScanStreamRequest { scan: Some(scan), ..Default::default() }, &key)?;
    let mut pages = kv.scan_stream(asked).await?.into_inner();
    ensure!(pages.message().await?.is_some());
    let remove = vec![NamedGrant { verbs: vec![Verb::Read.into()], ..Default::default() }];
    let admin = client.admin().latest();
    admin.save_role(SaveRoleRequest { name: "ann".into(), create: false, add: vec![], remove }).await?;
    let mut read = 1;
    let ended = loop {
        match pages.message().await {
            Ok(Some(_)) => read += 1,
            Ok(None) => break None,
            Err(status) => break Some(status.code()),
        }
    };
    ensure!(ended == Some(Code::PermissionDenied) && read < 100, "{read} pages, then {ended:?}");
    cluster.finish().await
}

/// A password takes a processor for tens of milliseconds.
#[tokio::test]
async fn many_logins_at_once_keep_nobody_waiting() -> Result<()> {
    let cluster = Cluster::start(Settings::default().closed().nodes(1)).await?;
    let client = cluster.client().await?;
    client.put("a", "x").await?;
    user(&cluster, "ann", &[Verb::Read]).await?;
    let node = channel(&cluster, 1).await?;
    let guess = async |number: usize| {
        let request = LoginRequest { user: "ann".into(), password: format!("wrong horse {number}") };
        AccessServiceClient::new(node.clone()).login(request).await.map_err(|status| status.code())
    };
    let reads = async {
        for _ in 0..50 {
            client.get("a").timeout(limit(Duration::from_secs(2))).await?;
        }
        anyhow::Ok(())
    };
    let (guessed, read) = tokio::join!(join_all((0..200).map(guess)), reads);
    read?;
    let count = |code| guessed.iter().filter(|answer| answer.as_ref().err() == Some(&code)).count();
    let (wrong, turned_away) = (count(Code::Unauthenticated), count(Code::ResourceExhausted));
    ensure!(wrong + turned_away == 200 && wrong > 0 && turned_away > 0, "{wrong} wrong, {turned_away} turned away");
    cluster.finish().await
}
