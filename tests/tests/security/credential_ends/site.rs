//! A node with every port, and the issuers of every kind of credential.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use aws_lc_rs::hmac;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair as _};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_client::Client;
use kv_net::tls::Certified;
use kv_net::tls::authority::{Authority, Holder};
use kv_net::tls::connector::{Connector, Trust};
use kv_net::tls::secret::ClusterSecret;
use kv_proto::pb::access::v1::access_service_client::AccessServiceClient;
use kv_proto::pb::access::v1::{CreateKeyRequest, LoginRequest, SaveUserRequest};
use kv_proto::timestamp::now_ms;
use kv_tests::clients::kvctl::expect;
use kv_tests::clients::raw;
use kv_tests::clients::secured::ClusterCredentials;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::ports::free_port;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use prost::Message as _;
use serde_json::json;
use tempfile::TempDir;

pub(super) const PASSWORD: &str = "correct horse";
pub(super) const STORE: &str = "store";

const LONG_LIFETIME: Duration = Duration::from_secs(3600);

/// Nodes accept a JWT for this long after its `exp`.
const JWT_LEEWAY_SECONDS: f64 = 30.0;

/// A certificate is valid throughout its last second, and the node's clock is not quite the test's.
const EXPIRY_MARGIN_MS: u64 = 1100;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A password that a Redis connection has sent. The other ports exchange it for a login token.
    Password,
    Login,
    ApiKey,
    Jwt,
    JwtWithRoles,
    Certificate,
    /// A certificate that is made from a cluster secret.
    Operator,
}

impl Kind {
    pub(super) const ALL: [Self; 7] =
        [Self::Password, Self::Login, Self::ApiKey, Self::Jwt, Self::JwtWithRoles, Self::Certificate, Self::Operator];

    pub(super) fn is_certificate(self) -> bool {
        matches!(self, Self::Certificate | Self::Operator)
    }
}

/// How long a credential is meant to last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Term {
    Lasting,
    Expiring(Duration),
    /// Until [`Site::remove_retiring_signers`].
    Retiring,
}

pub(super) struct Credential {
    pub(super) kind: Kind,
    pub(super) user: String,
    pub(super) bearer: Option<String>,
    pub(super) certificate: Option<Certified>,
    /// Presents the certificate, and resumes its earlier TLS sessions.
    pub(super) tls: Connector,
    pub(super) expired_by_ms: u64,
}

/// The content of a login token.
#[derive(Clone, prost::Message)]
pub(super) struct Claims {
    #[prost(uint64, tag = "1")]
    pub(super) user_id: u64,
    #[prost(uint64, tag = "2")]
    pub(super) password_version: u64,
    #[prost(uint64, tag = "3")]
    pub(super) expires_ms: u64,
    #[prost(string, tag = "4")]
    pub(super) cluster_id: String,
}

/// One key of each kind that signs credentials.
struct Signers {
    secret: ClusterSecret,
    client_ca: Authority,
    jwt_key: Ed25519KeyPair,
}

impl Signers {
    fn generate() -> Result<Self> {
        Ok(Self {
            secret: ClusterSecret::generate()?,
            client_ca: Authority::of(&ClusterSecret::generate()?)?,
            jwt_key: Ed25519KeyPair::generate().ok().context("no random bytes")?,
        })
    }

    fn login_token(&self, claims: &Claims) -> String {
        let claims = claims.encode_to_vec();
        let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.secret.derive("tokens")), &claims);
        format!("kvtoken-{}.{}", URL_SAFE_NO_PAD.encode(&claims), URL_SAFE_NO_PAD.encode(signature))
    }

    fn jwt(&self, subject: &str, roles: &[&str], expires_ms: u64) -> String {
        let exp = Duration::from_millis(expires_ms).as_secs_f64() - JWT_LEEWAY_SECONDS;
        let claims = json!({ "iss": "id", "aud": "kv", "sub": subject, "roles": roles, "exp": exp });
        let body = [json!({ "alg": "EdDSA" }), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        format!("{body}.{}", URL_SAFE_NO_PAD.encode(self.jwt_key.sign(body.as_bytes())))
    }
}

fn write_public_keys(directory: &TempDir, trusted: &[&Signers]) -> Result<()> {
    let key = |signers: &&Signers| json!({ "kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(signers.jwt_key.public_key()) });
    let keys: Vec<_> = trusted.iter().map(key).collect();
    fs::write(directory.path().join("jwks"), json!({ "keys": keys }).to_string())?;
    let authorities: String = trusted.iter().map(|signers| signers.client_ca.pem()).collect();
    Ok(fs::write(directory.path().join("client-ca"), authorities)?)
}

pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) operator: Client,
    pub(super) secured: ClusterCredentials,
    pub(super) redis_address: String,
    directory: TempDir,
    lasting: Signers,
    retiring: Signers,
}

impl Site {
    pub(super) async fn start() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let mut lasting = Signers::generate()?;
        let retiring = Signers::generate()?;
        write_public_keys(&directory, &[&retiring, &lasting])?;
        let redis_address = format!("127.0.0.1:{}", free_port()?);
        let lines = [
            format!("tls_client_ca = {:?}", directory.path().join("client-ca")),
            format!("jwks_file = {:?}", directory.path().join("jwks")),
            "jwt_issuer = \"id\"\njwt_audience = \"kv\"\njwt_roles = \"roles\"".to_owned(),
            format!("redis_listen = {redis_address:?}"),
        ];
        let settings = Settings::default().secure().nodes(1).shards(1).etcd_port(STORE);
        let cluster = Cluster::start(lines.into_iter().fold(settings, Settings::line)).await?;
        let secured = cluster.secured().context("the cluster has no secret")?;
        lasting.secret = ClusterSecret::parse_all(&fs::read_to_string(&secured.file)?)?.remove(0);
        let operator = cluster.client().await?;
        let site = Self { cluster, operator, secured, redis_address, directory, lasting, retiring };
        site.trust(&[&site.lasting, &site.retiring]).await?;
        expect(&site.cluster.endpoints(), &["keyspace", "create", STORE, "--etcd"], 0).await?;
        wait::until("the etcd port to serve", HANG_TIMEOUT, || async {
            Ok(site.cluster.etcd_client(1, STORE).await?.get("any").await?)
        })
        .await?;
        Ok(site)
    }

    /// Replaces the node's key files, and waits until it has read them.
    async fn trust(&self, trusted: &[&Signers]) -> Result<()> {
        let node = self.cluster.node(1);
        let reloads = || anyhow::Ok(fs::read_to_string(node.log())?.matches("key files were reloaded").count());
        let before = reloads()?;
        write_public_keys(&self.directory, trusted)?;
        let secrets: Vec<_> = trusted.iter().map(|signers| signers.secret.reveal()).collect();
        fs::write(&self.secured.file, secrets.join("\n"))?;
        node.hang_up()?;
        wait::until("the node to reload its keys", HANG_TIMEOUT, || async {
            anyhow::ensure!(reloads()? > before);
            Ok(())
        })
        .await
    }

    pub(super) async fn remove_retiring_signers(&self) -> Result<()> {
        self.trust(&[&self.lasting]).await
    }

    /// Creates the user that a credential of this kind needs, if any.
    pub(super) async fn create_user(&self, kind: Kind, name: &str) -> Result<()> {
        if matches!(kind, Kind::JwtWithRoles | Kind::Operator) {
            return Ok(());
        }
        let password = matches!(kind, Kind::Password | Kind::Login).then(|| PASSWORD.to_owned());
        let add_roles = vec!["admin".to_owned()];
        let user = SaveUserRequest { name: name.into(), create: true, password, add_roles, ..Default::default() };
        self.operator.admin().latest().save_user(user).await?;
        Ok(())
    }

    pub(super) async fn log_in(&self, user: &str) -> Result<Claims> {
        let mut access = AccessServiceClient::new(raw::channel(&self.cluster.node(1).address()).await?);
        let token =
            access.login(LoginRequest { user: user.into(), password: PASSWORD.into() }).await?.into_inner().token;
        let (claims, _) = token.trim_start_matches("kvtoken-").split_once('.').context("the token has no signature")?;
        Ok(Claims::decode(URL_SAFE_NO_PAD.decode(claims)?.as_slice())?)
    }

    /// Returns the login token with these claims.
    pub(super) fn sign(&self, claims: &Claims) -> String {
        self.lasting.login_token(claims)
    }

    /// Returns a connector without earlier TLS sessions.
    pub(super) fn connector(&self, certificate: Option<Certified>) -> Connector {
        Connector::new(Trust::Cluster(vec![self.secured.fingerprint]), certificate)
            .expect("the certificate has its key")
    }

    pub(super) fn without_credentials(&self, kind: Kind, user: &str) -> Credential {
        let tls = self.connector(None);
        Credential { kind, user: user.to_owned(), bearer: None, certificate: None, tls, expired_by_ms: u64::MAX }
    }

    pub(super) async fn issue(&self, kind: Kind, user: &str, term: Term) -> Result<Credential> {
        let signers = if term == Term::Retiring { &self.retiring } else { &self.lasting };
        let lifetime = if let Term::Expiring(lifetime) = term { lifetime } else { LONG_LIFETIME };
        let lifetime_ms = u64::try_from(lifetime.as_millis())?;
        let expires_ms = now_ms() + lifetime_ms;
        let mut issued = self.without_credentials(kind, user);
        match kind {
            Kind::Password => {}
            Kind::Login => {
                issued.bearer = Some(signers.login_token(&Claims { expires_ms, ..self.log_in(user).await? }))
            }
            Kind::ApiKey => {
                let key =
                    CreateKeyRequest { user: user.into(), valid_seconds: lifetime.as_secs(), ..Default::default() };
                issued.bearer = Some(self.operator.admin().latest().create_key(key).await?.key);
            }
            Kind::Jwt => issued.bearer = Some(signers.jwt(user, &[], expires_ms)),
            Kind::JwtWithRoles => issued.bearer = Some(signers.jwt(user, &["admin"], expires_ms)),
            Kind::Certificate => {
                issued.certificate = Some(signers.client_ca.issue(Holder::Named(user.into()), &[], lifetime)?);
            }
            Kind::Operator => {
                issued.certificate = Some(Authority::of(&signers.secret)?.issue(Holder::Operator, &[], lifetime)?);
            }
        }
        issued.tls = self.connector(issued.certificate.clone());
        issued.expired_by_ms = now_ms() + lifetime_ms + EXPIRY_MARGIN_MS;
        Ok(issued)
    }
}
