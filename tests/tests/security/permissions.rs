//! Edge cases of authorization: every RPC of the schema refuses unauthorized callers, users cannot share a write
//! session, a revocation ends running scans and reaches nodes that were down, and a flood of logins delays no reads.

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

const TIMEOUT: Duration = Duration::from_secs(30);

const PASSWORD: &str = "correct horse";

/// Creates a user and a role of the same name. Returns an API key of the user.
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

fn with_token<T>(message: T, token: &str) -> Result<Request<T>> {
    let mut request = Request::new(message);
    if !token.is_empty() {
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse()?);
    }
    request.set_timeout(limit(Duration::from_secs(10)));
    Ok(request)
}

/// Connects without a client certificate.
async fn channel(cluster: &Cluster, number: usize) -> Result<Channel> {
    raw::tls_channel(
        &cluster.node(number).address(),
        &cluster.secured().expect("the cluster is secure").anonymous_connector()?,
    )
    .await
}

/// Returns the status code of a call with an empty message.
async fn code(channel: &Channel, path: &str, token: &str) -> Result<Code> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await?;
    let result = grpc.unary(with_token(Bytes::new(), token)?, path.parse()?, BytesCodec).await;
    Ok(result.err().map_or(Code::Ok, |status| status.code()))
}

#[tokio::test]
async fn every_rpc_of_the_schema_refuses_unauthorized_callers() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1)).await?;
    let (roleless, observer) =
        (user(&cluster, "nobody", &[]).await?, user(&cluster, "observer", &[Verb::Observe]).await?);
    let (anonymous, operator) = (channel(&cluster, 1).await?, raw::channel(&cluster.node(1).address()).await?);
    let files = FileDescriptorSet::decode(kv_proto::FILE_DESCRIPTOR_SET)?.file;
    let mut seen = 0;
    for file in &files {
        for service in &file.service {
            for method in &service.method {
                let (service, name) = (service.name(), method.name());
                let path = format!("/{}.{service}/{name}", file.package());
                let is_peer_service = ["PeerService", "TransportService"].contains(&service);
                // A pipeline authorizes each of its calls separately, `Join` carries a join token, and `Login` a
                // password.
                if ["Pipeline", "Join", "Login"].contains(&name) {
                    continue;
                }
                seen += 1;
                let found = code(&anonymous, &path, "").await?;
                ensure!(found == Code::Unauthenticated, "{path} without credentials returned {found:?}");
                let found = code(&anonymous, &path, &roleless).await?;
                let needs_no_role = ["GetCaller", "ListRoutes", "GetNodeStatus"].contains(&name);
                let is_refused = matches!(found, Code::PermissionDenied | Code::InvalidArgument);
                // A watch stream authorizes each of its watches separately.
                let authorizes_later = name == "Watch";
                ensure!(
                    is_refused || needs_no_role || authorizes_later,
                    "{path} for a user without roles returned {found:?}"
                );
                let changes = !["Get", "List", "Query", "Check"].iter().any(|word| name.starts_with(word));
                if service == "AdminService" && changes {
                    let found = code(&anonymous, &path, &observer).await?;
                    ensure!(found == Code::PermissionDenied, "{path} for an observer returned {found:?}");
                }
                if is_peer_service {
                    let found = code(&operator, &path, "").await?;
                    ensure!(
                        found == Code::PermissionDenied,
                        "{path} is only for nodes, but for an operator returned {found:?}"
                    );
                }
            }
        }
    }
    ensure!(seen > 50, "{seen} calls were tried");
    cluster.finish().await
}

#[tokio::test]
async fn tokens_survive_restarts_and_a_user_deletion_reaches_a_node_that_was_down() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().secure().expect("is not reachable")).await?;
    let mut tokens = Vec::new();
    for name in ["ann", "ben"] {
        user(&cluster, name, &[Verb::Observe]).await?;
        let request = LoginRequest { user: name.into(), password: PASSWORD.into() };
        tokens.push(AccessServiceClient::new(channel(&cluster, 1).await?).login(request).await?.into_inner().token);
    }
    let get_caller = async |cluster: &Cluster, number: usize, token: &str| {
        let request = with_token(GetCallerRequest {}, token)?;
        anyhow::Ok(AccessServiceClient::new(channel(cluster, number).await?).get_caller(request).await)
    };
    cluster.node_mut(3).stop().await?;
    cluster.client().await?.admin().latest().delete_user(DeleteUserRequest { name: "ben".into() }).await?;
    for number in [1, 2] {
        cluster.node_mut(number).stop().await?;
    }
    for number in 1..=3 {
        cluster.node_mut(number).start().await?;
    }
    wait::until("every node to refuse ben's token and accept ann's", limit(TIMEOUT), async || {
        for number in 1..=3 {
            ensure!(get_caller(&cluster, number, &tokens[0]).await?.is_ok(), "node {number} refuses ann's token");
            let ben = get_caller(&cluster, number, &tokens[1]).await?;
            ensure!(
                ben.is_err_and(|status| status.code() == Code::Unauthenticated),
                "node {number} does not refuse ben's token"
            );
        }
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test]
async fn users_with_the_same_session_id_do_not_share_a_session() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1)).await?;
    let mut kv = KvServiceClient::new(channel(&cluster, 1).await?);
    for name in ["ann", "ben"] {
        let key = user(&cluster, name, &[Verb::Write]).await?;
        // Both users send the same session ID, as if one had stolen it from the other.
        let session = Session { client_id: vec![7; 16].into(), sequence: 1, lowest_unfinished: 1 };
        let mut header = raw::header();
        header.iter_mut().for_each(|header| header.session = Some(session.clone()));
        let put = PutRequest { header, key: name.into(), value: name.into(), ..Default::default() };
        for _ in 0..2 {
            kv.put(with_token(put.clone(), &key)?).await?;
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
    let cluster = Cluster::start(Settings::default().secure().nodes(1)).await?;
    let client = cluster.client().await?;
    for number in 0..100 {
        client.put(format!("{number}"), vec![b'x'; 200_000]).await?;
    }
    let key = user(&cluster, "ann", &[Verb::Read]).await?;
    let scan = ScanRequest { header: raw::header(), page_size: 1, ..Default::default() };
    let mut kv = KvServiceClient::new(channel(&cluster, 1).await?);
    let request = with_token(ScanStreamRequest { scan: Some(scan), ..Default::default() }, &key)?;
    let mut pages = kv.scan_stream(request).await?.into_inner();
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

/// Verifying a password takes tens of milliseconds of CPU time.
#[tokio::test]
async fn many_concurrent_logins_do_not_delay_reads() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1)).await?;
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
    let count = |code| guessed.iter().filter(|result| result.as_ref().err() == Some(&code)).count();
    let (wrong, throttled) = (count(Code::Unauthenticated), count(Code::ResourceExhausted));
    ensure!(wrong + throttled == 200 && wrong > 0 && throttled > 0, "{wrong} wrong, {throttled} throttled");
    cluster.finish().await
}
