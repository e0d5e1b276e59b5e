//! Which joins a token admits, and which of them the audit log records as changes.
//!
//! Not here: a node that starts with a token (`access_control`), and a token of 0.1.1 after an upgrade (`cluster::upgrade`).

use std::fs;

use anyhow::{Context as _, Result, ensure};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_net::tls::secret::ClusterSecret;
use kv_proto::levels::NEWEST;
use kv_proto::pb::raft::v1::JoinRequest;
use kv_proto::pb::raft::v1::peer_service_client::PeerServiceClient;
use kv_proto::timestamp::now_ms;
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::ports::free_port;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use prost::Message as _;

/// The content of a join token. Releases up to 0.1.1 leave `cluster_id` empty.
#[derive(prost::Message)]
struct Token {
    #[prost(bytes = "vec", tag = "2")]
    number: Vec<u8>,
    #[prost(uint64, tag = "3")]
    expires_ms: u64,
    #[prost(string, tag = "4")]
    cluster_id: String,
}

impl Token {
    fn of(cluster_id: &str) -> Self {
        Self { number: vec![1; 16], expires_ms: now_ms() + 3_600_000, cluster_id: cluster_id.to_owned() }
    }

    /// Asks to join as the node with this instance id, at a new address where no process runs.
    async fn join(&self, cluster: &Cluster, instance: u8) -> Result<()> {
        let secured = cluster.secured().context("the cluster is not secure")?;
        let secret = ClusterSecret::parse_all(&fs::read_to_string(&secured.file)?)?.remove(0);
        let message = self.encode_to_vec();
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret.derive("invitations")), &message);
        let request = JoinRequest {
            token: format!("kvjoin-{}.{}", URL_SAFE_NO_PAD.encode(message), URL_SAFE_NO_PAD.encode(signature)),
            instance_id: vec![instance; 16].into(),
            address: format!("127.0.0.1:{}", free_port()?),
            known_feature_level: NEWEST,
            ..Default::default()
        };
        let channel = raw::tls_channel(&cluster.node(1).address(), &secured.anonymous_connector()?).await?;
        PeerServiceClient::new(channel).join(request).await?;
        Ok(())
    }
}

/// Counts the joins with a token that were recorded as administrative changes.
async fn recorded_joins(cluster: &Cluster) -> Result<usize> {
    let found = kvctl::expect(&cluster.endpoints(), &["-o", "json", "audit", "query", "Join"], 0).await?.stdout;
    Ok(found.matches("join_token=true").count())
}

fn refused(joined: Result<()>, reason: &str) -> Result<()> {
    let error = format!("{:?}", joined.err().context("the node was admitted")?);
    ensure!(error.contains(reason), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_with_an_expired_token_is_an_audited_change_and_a_refused_join_is_not() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1).shards(1)).await?;
    let token = Token::of(&cluster.admin().await?.catalog().await?.cluster_id);
    token.join(&cluster, 2).await?;
    wait::until("node 1 to know the new member", HANG_TIMEOUT, || async { cluster.admin().await?.node(2).await })
        .await?;
    refused(token.join(&cluster, 3).await, "already used by node 2")?;
    ensure!(recorded_joins(&cluster).await? == 1);
    Token { expires_ms: 1, ..token }.join(&cluster, 2).await?;
    ensure!(recorded_joins(&cluster).await? == 2);
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_that_names_no_cluster_is_refused_by_a_new_cluster_with_its_secret() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1).shards(1)).await?;
    refused(Token::of("").join(&cluster, 2).await, "not issued by this cluster")?;
    cluster.finish().await
}
