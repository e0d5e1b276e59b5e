//! The credentials of secure test clusters, by node address. Tests authenticate as an operator by default.
//!
//! Invariants: a node's address is registered before the node first starts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{OnceLock, RwLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use kv_client::connection::Credentials;
use kv_client::tls::authority::{Authority, Holder};
use kv_client::tls::connector::{Connector, Trust};
use kv_client::tls::fingerprint::Fingerprint;
use kv_client::tls::secret::ClusterSecret;
use kv_client::{Client, ClientBuilder};
use kv_proto::pb::admin::v1::RotateStorageKeysRequest;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// The lifetime of the operator's certificate, which is longer than any test.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// The secret and the credentials of a secure cluster.
#[derive(Clone, Debug)]
pub struct ClusterCredentials {
    /// The file with the cluster secret.
    pub file: PathBuf,
    /// The fingerprint of the cluster's CA.
    pub fingerprint: Fingerprint,
    /// A TLS connector with an operator's certificate.
    pub operator: Connector,
    /// The API key of a storm's load, which is anonymous without one.
    pub load_key: Option<String>,
}

impl ClusterCredentials {
    /// Derives the credentials from the cluster secret in a file.
    pub fn of_file(file: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(file)?;
        let secret = ClusterSecret::parse_all(&text)?.into_iter().next().context("no secret")?;
        let authority = Authority::of(&secret)?;
        let own = authority.issue(Holder::Operator, &[], CERTIFICATE_LIFETIME)?;
        let fingerprint = authority.fingerprint();
        let operator = Connector::new(Trust::Cluster(vec![fingerprint]), Some(own))?;
        Ok(Self { file: file.to_owned(), fingerprint, operator, load_key: None })
    }

    /// A TLS connector that trusts the cluster's CA and presents no client certificate.
    pub fn anonymous_connector(&self) -> Result<Connector> {
        Ok(Connector::new(Trust::Cluster(vec![self.fingerprint]), None)?)
    }
}

fn registry() -> &'static RwLock<BTreeMap<String, ClusterCredentials>> {
    static REGISTRY: OnceLock<RwLock<BTreeMap<String, ClusterCredentials>>> = OnceLock::new();
    REGISTRY.get_or_init(RwLock::default)
}

/// Records that the node at this address belongs to a secure cluster.
pub fn register(address: String, secured: ClusterCredentials) {
    registry().write().expect("no thread panics while it holds the lock").insert(address, secured);
}

/// The credentials for the node at this address, if its cluster is secure.
#[must_use]
pub fn of(address: &str) -> Option<ClusterCredentials> {
    registry().read().expect("no thread panics while it holds the lock").get(address).cloned()
}

/// Returns the builder for a client of a storm's load. In a secure cluster it uses TLS and
/// [`ClusterCredentials::load_key`].
pub fn load_client(endpoints: &[String]) -> ClientBuilder {
    let builder = Client::builder().endpoints(endpoints);
    let Some(secured) = endpoints.first().and_then(|address| of(address)) else { return builder };
    let tls = secured.anonymous_connector().expect("the operator's connector trusts the same CA");
    builder.tls(tls).credentials(secured.load_key.map(Credentials::bearer).unwrap_or_default())
}

/// Adds an API key, if there is one, to each call. Nodes accept it without TLS on loopback.
#[derive(Clone, Debug)]
pub(crate) struct Bearer(Option<String>);

impl Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(key) = &self.0 {
            let header = format!("Bearer {key}").parse().map_err(|_| Status::internal("the API key is not ASCII"))?;
            request.metadata_mut().insert("authorization", header);
        }
        Ok(request)
    }
}

/// A plain gRPC client of a storm's load.
pub(crate) type LoadService = KvServiceClient<InterceptedService<Channel, Bearer>>;

/// Wraps a channel to the node at this address, so that its calls carry [`ClusterCredentials::load_key`].
pub(crate) fn load_service(address: &str, channel: Channel) -> LoadService {
    KvServiceClient::with_interceptor(channel, Bearer(of(address).and_then(|secured| secured.load_key)))
}

/// Makes all nodes start to re-encrypt their files with new keys.
pub async fn rotate_storage_keys(operator: &Client) -> Result<()> {
    operator.admin().latest().rotate_storage_keys(RotateStorageKeysRequest {}).await?;
    Ok(())
}
