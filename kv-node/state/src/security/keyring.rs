//! The node's TLS identity and trust anchors. They come from the cluster secret and from optional files: a
//! client-facing certificate, a client CA and an identity provider's keys.
//!
//! The files are reloaded periodically, so secrets and certificates can be rotated without a restart. The node's own
//! certificate is renewed long before it expires.
//!
//! Invariants: an unreadable or invalid file leaves the previous keys in use, and logs a warning; so does a secret file
//! that shares no secret with the previous one. A key that leaves its file ends the credentials that it has signed, also
//! on open connections and streams.
//!
//! Not here: authorization (`access`); TLS itself (kv-net).

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::{ArcSwap, ArcSwapOption};
use kv_net::tls::Certified;
use kv_net::tls::acceptor::{Acceptor, authorities_of};
use kv_net::tls::authority::{Authority, Holder, IssueError};
use kv_net::tls::connector::{Connector, SetupError, Trust};
use kv_net::tls::fingerprint::Fingerprint;
use kv_net::tls::secret::{ClusterSecret, SecretError};
use kv_net::tls::validity::TrustedKeys;
use kv_node_base::config::Config;
use kv_node_base::data_path::DataPath;
use kv_node_base::{atomic_file, log};
use kv_node_catalog::CatalogView;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::security::access::credentials::JoinToken;
use crate::security::access::jwt::{ClaimSettings, Provider};

/// Validity period of the node's own certificate, and the age at which it is renewed.
const CERTIFICATE_VALIDITY: Duration = Duration::from_secs(90 * 24 * 3600);
const RENEWAL_AGE: Duration = Duration::from_secs(24 * 3600);

/// A larger jump of the wall clock triggers a renewal, because the certificate's dates would be wrong.
const CLOCK_JUMP_MAX: Duration = Duration::from_secs(600);

/// Interval between reloads of the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The file in the data directory that stores the cluster secret received when joining.
const RECEIVED_SECRET_FILE: &str = "cluster-secret";

/// Loopback names to include in the node's certificate.
const LOCAL: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Why the node's keys cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyringError {
    /// A file that cannot be read.
    #[error("{setting}: {path} cannot be read: {error}")]
    Unreadable {
        /// The setting that names the file.
        setting: &'static str,
        /// The file.
        path: PathBuf,
        /// The I/O error.
        error: std::io::Error,
    },
    /// The file contains no valid cluster secret.
    #[error("cluster_secret_file: {path}: {error}")]
    Secret {
        /// The file.
        path: PathBuf,
        /// The parse error.
        error: SecretError,
    },
    /// The file was replaced, and not changed by the steps of a rotation.
    #[error(
        "cluster_secret_file contains none of the secrets that this node uses, whose first has the fingerprint {0}: put \
         that secret back before the node restarts. To replace a secret, rotate it (docs/security.md)"
    )]
    UnrelatedSecret(Fingerprint),
    /// The file contains no valid join token.
    #[error("join_token_file: {0} holds no join token: create one with `kvctl node token`")]
    Token(PathBuf),
    /// The JWKS file is invalid.
    #[error("jwks_file: {path} {why}")]
    Provider {
        /// The file.
        path: PathBuf,
        /// The parse error.
        why: String,
    },
    /// The client-facing certificate or its key is invalid.
    #[error("tls_cert and tls_key: {0}")]
    Certificate(#[from] SetupError),
    /// The CA file for client certificates is invalid.
    #[error("tls_client_ca: {path} {error}")]
    ClientCa {
        /// The file.
        path: PathBuf,
        /// Why it cannot be used.
        error: SetupError,
    },
    /// The node's own certificate cannot be issued.
    #[error(transparent)]
    Issue(#[from] IssueError),
}

/// The contents of the files.
#[derive(Clone, PartialEq, Eq)]
struct Files {
    secrets: Option<Vec<ClusterSecret>>,
    certificate: Option<(Vec<u8>, Vec<u8>)>,
    client_ca: Option<Vec<u8>>,
    jwks: Option<Vec<u8>>,
}

/// The file contents in use, and when they were loaded.
struct LoadedFiles {
    files: Files,
    since: Instant,
    /// The load time by the wall clock, which certificates use and which may have jumped since.
    date: SystemTime,
}

impl LoadedFiles {
    /// Returns whether the node's own certificate is due for renewal.
    fn is_old(&self) -> bool {
        let lasted = self.since.elapsed();
        let dated = self.date.elapsed();
        lasted > RENEWAL_AGE || dated.is_err() || dated.is_ok_and(|dated| dated.abs_diff(lasted) > CLOCK_JUMP_MAX)
    }
}

/// The node's current secrets and certificates, for both incoming and outgoing connections.
#[derive(Default)]
pub struct Keyring {
    acceptor: Arc<Acceptor>,
    connector: Connector,
    loaded: Mutex<Option<LoadedFiles>>,
    secrets: ArcSwap<Vec<ClusterSecret>>,
    /// The same secrets, as the signers of login tokens.
    login_keys: ArcSwap<TrustedKeys<ClusterSecret>>,
    join_token: Mutex<String>,
    provider: ArcSwapOption<Provider>,
    /// Expiry time of the client-facing certificate, or 0 if there is none.
    expires_ms: AtomicU64,
    /// Why the last reload failed; empty if it succeeded.
    problem: Mutex<String>,
}

impl Keyring {
    /// Loads the configured files. The keyring is empty if none are configured.
    ///
    /// # Errors
    /// Fails with the name of the file that is unreadable or invalid.
    pub fn open(config: &Config) -> Result<Self, KeyringError> {
        let keyring = Self::default();
        keyring.reload(config)?;
        Ok(keyring)
    }

    /// Stores the cluster secret that this node received when it joined, and starts using it.
    pub fn adopt(&self, config: &Config, secrets: &str) -> Result<(), KeyringError> {
        let path = DataPath::root(config).join(RECEIVED_SECRET_FILE);
        let unwritable = |error| KeyringError::Unreadable { setting: "data_dir", path: path.name().to_owned(), error };
        path.replace(secrets.as_bytes(), atomic_file::PRIVATE_MODE).map_err(|error| unwritable(error.source))?;
        self.reload(config)
    }

    /// Returns the join token of a node that lacks the cluster secret, or an empty string.
    #[must_use]
    pub fn join_token(&self) -> String {
        self.join_token.lock().clone()
    }

    /// Returns the TLS acceptor for incoming connections.
    #[must_use]
    pub fn acceptor(&self) -> &Arc<Acceptor> {
        &self.acceptor
    }

    /// Returns the TLS connector for connections to other nodes.
    #[must_use]
    pub fn connector(&self) -> &Connector {
        &self.connector
    }

    /// Returns the current cluster secret, followed by others that are still trusted. Empty if the node has none.
    #[must_use]
    pub fn secrets(&self) -> Arc<Vec<ClusterSecret>> {
        self.secrets.load_full()
    }

    /// Returns the secrets that verify login tokens.
    #[must_use]
    pub fn login_keys(&self) -> Arc<TrustedKeys<ClusterSecret>> {
        self.login_keys.load_full()
    }

    /// Returns the trusted identity provider, if one is configured.
    #[must_use]
    pub fn provider(&self) -> Option<Arc<Provider>> {
        self.provider.load_full()
    }

    /// Returns when the client-facing certificate expires, in milliseconds since the Unix epoch, or 0 if there is none.
    #[must_use]
    pub fn expires_ms(&self) -> u64 {
        self.expires_ms.load(Ordering::Relaxed)
    }

    /// Returns why the files on disk are not in use, or an empty string. The node may not start with such files.
    #[must_use]
    pub fn problem(&self) -> String {
        self.problem.lock().clone()
    }

    /// Applies the cluster's security mode. Plaintext peers are allowed until authentication is required, so that an
    /// insecure cluster can roll out its secret node by node.
    pub fn follow_mode(&self, view: &CatalogView) {
        self.connector.set_may_be_plain(view.version() > 0 && !view.access().is_required());
        self.acceptor.set_tls_required(view.access().is_required());
    }

    /// Reloads the files periodically until cancelled.
    pub async fn follow(&self, config: &Config, cancel: CancellationToken) {
        let mut last_warning = String::new();
        while cancel.run_until_cancelled(tokio::time::sleep(RELOAD_INTERVAL)).await.is_some() {
            let why = self.reload(config).map_or_else(|error| error.to_string(), |()| String::new());
            if why != last_warning && !why.is_empty() {
                log::warn!(why, "cannot reload the key files; the previous keys stay in use");
            }
            last_warning = why;
        }
    }

    /// Reads the files, and puts them in force if they have changed or the node's own certificate is due for renewal.
    pub fn reload(&self, config: &Config) -> Result<(), KeyringError> {
        // Locked first, so that a concurrent reload cannot put older contents in force.
        let mut loaded = self.loaded.lock();
        let result = self.load(config, &mut loaded);
        *self.problem.lock() = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
        result
    }

    fn load(&self, config: &Config, loaded: &mut Option<LoadedFiles>) -> Result<(), KeyringError> {
        let files = Files::read(config)?;
        if loaded.as_ref().is_some_and(|held| held.files == files && !held.is_old()) {
            return Ok(());
        }
        if let Some(secrets) = &files.secrets {
            self.check_related(secrets)?;
            let settings =
                ClaimSettings { issuer: &config.jwt_issuer, audience: &config.jwt_audience, roles: &config.jwt_roles };
            let provider = files.jwks.as_ref().map(|jwks| Provider::new(jwks, settings)).transpose();
            let mut provider =
                provider.map_err(|why| KeyringError::Provider { path: config.jwks_file.clone(), why })?;
            self.take(config, secrets, &files)?;
            if let Some(Err(why)) = provider.as_ref().map(Provider::check_keys) {
                log::warn!(path = %config.jwks_file.display(), "{why}");
            }
            if let Some((next, previous)) = provider.as_mut().zip(self.provider()) {
                next.take_over(&previous);
            }
            self.provider.store(provider.map(Arc::new));
            self.join_token.lock().clear();
        } else if let Some(text) = read("join_token_file", &config.join_token_file)? {
            self.trust_join_token(config, &String::from_utf8_lossy(&text))?;
        }
        *loaded = Some(LoadedFiles { files, since: Instant::now(), date: SystemTime::now() });
        Ok(())
    }

    /// Refuses a file that shares no secret with the last accepted one. Every step of a rotation keeps a secret, so such a
    /// file is a mistake, and would cut the node off from its cluster.
    fn check_related(&self, secrets: &[ClusterSecret]) -> Result<(), KeyringError> {
        let accepted = self.secrets();
        match accepted.first() {
            Some(current) if !accepted.iter().any(|secret| secrets.contains(secret)) => {
                Err(KeyringError::UnrelatedSecret(Authority::of(current)?.fingerprint()))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Trusts only the CA that the join token names.
    fn trust_join_token(&self, config: &Config, text: &str) -> Result<(), KeyringError> {
        let text = text.trim_start_matches('\u{feff}').trim();
        let authority = JoinToken::read(text).and_then(|join_token| join_token.authority.parse().ok());
        let authority = authority.ok_or_else(|| KeyringError::Token(config.join_token_file.clone()))?;
        self.connector.renew(Trust::Peers(vec![authority]), None)?;
        text.clone_into(&mut self.join_token.lock());
        Ok(())
    }

    fn take(&self, config: &Config, secrets: &[ClusterSecret], files: &Files) -> Result<(), KeyringError> {
        let authorities = secrets.iter().map(Authority::of).collect::<Result<Vec<_>, _>>()?;
        let Some(authority) = authorities.first() else { return Ok(()) };
        let own = authority.issue(Holder::Node, &names(config), CERTIFICATE_VALIDITY)?;
        let for_clients = files.certificate.as_ref().map(|(chain, key)| Certified::from_pem(chain, key)).transpose()?;
        let client_ca = files.client_ca.as_deref().map(authorities_of).transpose();
        let client_ca =
            client_ca.map_err(|error| KeyringError::ClientCa { path: config.tls_client_ca.clone(), error })?;
        let expires_ms = for_clients.as_ref().and_then(Certified::expires_ms).unwrap_or(0);
        let trusted: Vec<Fingerprint> = authorities.iter().map(Authority::fingerprint).collect();
        self.acceptor.renew(own.clone(), for_clients, (trusted.clone(), client_ca))?;
        self.connector.renew(Trust::Peers(trusted), Some(own))?;
        let mut login_keys = TrustedKeys::new(secrets.to_vec());
        login_keys.take_over(&self.login_keys());
        self.login_keys.store(Arc::new(login_keys));
        self.secrets.store(Arc::new(secrets.to_vec()));
        self.expires_ms.store(expires_ms, Ordering::Relaxed);
        log::info!(authority = %authority.fingerprint(), "TLS certificates loaded");
        Ok(())
    }
}

impl Files {
    fn read(config: &Config) -> Result<Self, KeyringError> {
        let received = DataPath::root(config).join(RECEIVED_SECRET_FILE);
        let is_received = config.cluster_secret_file.as_os_str().is_empty() && received.exists().unwrap_or(false);
        let path = if is_received { received.name() } else { config.cluster_secret_file.as_path() };
        let secrets = read("cluster_secret_file", path)?.map(|text| {
            let secrets = ClusterSecret::parse_all(&String::from_utf8_lossy(&text));
            secrets.map_err(|error| KeyringError::Secret { path: path.to_owned(), error })
        });
        let client_ca = read("tls_client_ca", &config.tls_client_ca)?;
        let jwks = read("jwks_file", &config.jwks_file)?;
        let certificate = read("tls_cert", &config.tls_cert)?.zip(read("tls_key", &config.tls_key)?);
        Ok(Self { secrets: secrets.transpose()?, certificate, client_ca, jwks })
    }
}

/// Returns a file's content, or `None` if the setting is empty.
fn read(setting: &'static str, path: &Path) -> Result<Option<Vec<u8>>, KeyringError> {
    if path.as_os_str().is_empty() {
        return Ok(None);
    }
    fs::read(path).map(Some).map_err(|error| KeyringError::Unreadable { setting, path: path.to_owned(), error })
}

/// Returns the subject alternative names for the node's certificate.
fn names(config: &Config) -> Vec<String> {
    let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.trim_matches(['[', ']']).to_owned());
    let listen = [Some(config.listen), Some(config.http_listen), config.redis_listen, config.redis_cluster_listen];
    let listen = listen.into_iter().flatten().chain(config.etcd_listen.iter().map(|etcd| etcd.address));
    let mut names: Vec<String> = listen.map(|address| address.ip().to_string()).collect();
    // A certificate holds only ASCII names.
    names.extend(host(&config.http_advertise).filter(|name| name.is_ascii()));
    names.retain(|name| !name.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()));
    names.extend(host(&config.advertise));
    names.extend(LOCAL.map(str::to_owned));
    names.extend_from_slice(&config.tls_names);
    names.sort();
    names.dedup();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_file_changes_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("secret");
        let config = Config { cluster_secret_file: path.clone(), advertise: "node1:7001".into(), ..Config::default() };
        assert!(matches!(Keyring::open(&config), Err(KeyringError::Unreadable { .. })));
        let first = ClusterSecret::generate().unwrap();
        fs::write(&path, first.reveal()).unwrap();
        let keyring = Keyring::open(&config).unwrap();
        assert!(keyring.connector().is_set());
        fs::write(&path, "half a sec").unwrap();
        let refused = keyring.reload(&config).unwrap_err().to_string();
        assert!(
            refused.starts_with(&format!("cluster_secret_file: {}: line 1 is not a cluster secret", path.display())),
            "{refused}"
        );
        assert_eq!(keyring.secrets().first(), Some(&first));
        let second = ClusterSecret::generate().unwrap();
        fs::write(&path, second.reveal()).unwrap();
        assert!(matches!(keyring.reload(&config), Err(KeyringError::UnrelatedSecret(_))));
        assert_eq!(keyring.secrets().first(), Some(&first));
        fs::write(&path, format!("{}\n{}", second.reveal(), first.reveal())).unwrap();
        keyring.reload(&config).unwrap();
        assert_eq!(*keyring.secrets(), [second, first]);
    }

    #[test]
    fn a_key_set_without_a_signature_key_only_refuses_tokens() {
        let directory = tempfile::tempdir().unwrap();
        let (cluster_secret_file, jwks_file) = (directory.path().join("secret"), directory.path().join("jwks"));
        let config = Config { cluster_secret_file, jwks_file, advertise: "node1:7001".into(), ..Config::default() };
        fs::write(&config.cluster_secret_file, ClusterSecret::generate().unwrap().reveal()).unwrap();
        let without = r#"{"keys": [{"kty": "oct", "k": "c2VjcmV0"}]}"#;
        fs::write(&config.jwks_file, without).unwrap();
        let keyring = Keyring::open(&config).unwrap();
        assert!(keyring.provider().unwrap().read("e30.e30.").unwrap_err().contains("holds no signature key"));

        // A key that the provider withdraws must not stay in use.
        let with = format!(r#"{{"keys": [{{"kty": "OKP", "crv": "Ed25519", "x": "{}"}}]}}"#, "A".repeat(43));
        for (keys, has_key) in [(with.as_str(), true), (without, false)] {
            fs::write(&config.jwks_file, keys).unwrap();
            keyring.reload(&config).unwrap();
            assert_eq!(keyring.provider().unwrap().check_keys().is_ok(), has_key);
        }
    }

    #[test]
    fn a_node_certificate_has_every_name_that_clients_may_dial() {
        let config = |advertise: &str, listen: &str| Config {
            advertise: advertise.into(),
            listen: listen.parse().unwrap(),
            ..Config::default()
        };
        assert_eq!(
            names(&config("node1.example:7001", "0.0.0.0:7001")),
            ["127.0.0.1", "::1", "localhost", "node1.example"]
        );
        assert_eq!(
            names(&config("[fd00::1]:7001", "10.0.0.5:7001")),
            ["10.0.0.5", "127.0.0.1", "::1", "fd00::1", "localhost"]
        );
        let behind_service = Config { tls_names: vec!["kv.svc".into()], ..config("pod:7001", "0.0.0.0:7001") };
        assert_eq!(names(&behind_service), ["127.0.0.1", "::1", "kv.svc", "localhost", "pod"]);
        let on_client_networks = Config {
            http_listen: "10.1.0.1:7101".parse().unwrap(),
            http_advertise: "console:443".into(),
            redis_listen: "10.2.0.1:6379".parse().ok(),
            redis_cluster_listen: "10.3.0.1:6380".parse().ok(),
            etcd_listen: kv_node_base::config::etcd_address::parse("10.4.0.1:2379,[::]:2381=events").unwrap(),
            ..config("pod:7001", "0.0.0.0:7001")
        };
        assert_eq!(
            names(&on_client_networks),
            ["10.1.0.1", "10.2.0.1", "10.3.0.1", "10.4.0.1", "127.0.0.1", "::1", "console", "localhost", "pod"]
        );
    }
}
