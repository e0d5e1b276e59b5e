//! The source of a connector's trusted CAs and client certificate. A source that is a file is read again periodically,
//! so that a long command outlasts a rotation.
//!
//! Invariants: a file that is missing or invalid at a later read leaves the previous configuration in use.
//!
//! Not here: choosing the source (`trust`).

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use kv_client::tls::Certified;
use kv_client::tls::authority::Authority;
use kv_client::tls::connector::{Connector, Trust};

use super::{authorities, ca, operator_certificate};
use crate::io::exit::Failure;

/// Nodes read their files equally often, and the steps of a rotation allow for it.
pub(super) const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Where the TLS configuration comes from.
pub(super) enum TlsSource {
    /// A file of cluster secrets, which gives the CAs and an operator's certificate.
    Operator(PathBuf),
    /// A file of cluster secrets, which gives only the CAs.
    Secrets(PathBuf),
    /// A value of `--tls-ca`.
    Ca(String),
}

impl TlsSource {
    /// Builds a connector that follows the source's file for as long as the connector is in use.
    pub(super) fn connector(self, reload_interval: Duration) -> Result<Connector, Failure> {
        let mut loaded = self.content();
        let connector = Connector::default();
        self.apply(&connector)?;
        if loaded.is_some() {
            let own = connector.clone();
            // A thread, because the shell runs no tasks while it waits at its prompt.
            let follow = move || {
                while own.is_shared() {
                    thread::sleep(reload_interval);
                    let content = self.content();
                    if content.is_some() && content != loaded && self.apply(&own).is_ok() {
                        loaded = content;
                    }
                }
            };
            let spawned = thread::Builder::new().name("tls-reload".to_owned()).spawn(follow);
            spawned.map_err(|error| Failure::usage(format!("cannot start a thread: {error}")))?;
        }
        Ok(connector)
    }

    /// Returns the content of the source's file. A pipe, as from `<(command)`, can be read only once, and has none.
    fn content(&self) -> Option<Vec<u8>> {
        let path = match self {
            Self::Operator(path) | Self::Secrets(path) => path,
            Self::Ca(value) => Path::new(value),
        };
        path.is_file().then(|| fs::read(path).ok())?
    }

    fn apply(&self, connector: &Connector) -> Result<(), Failure> {
        let (trust, identity) = self.load()?;
        connector.renew(trust, identity).map_err(|error| Failure::usage(error.to_string()))
    }

    fn load(&self) -> Result<(Trust, Option<Certified>), Failure> {
        match self {
            Self::Operator(path) | Self::Secrets(path) => {
                let authorities = authorities(path)?;
                let issuer = authorities.first().filter(|_| matches!(self, Self::Operator(_)));
                let trust = Trust::Cluster(authorities.iter().map(Authority::fingerprint).collect());
                Ok((trust, issuer.map(operator_certificate).transpose()?))
            }
            Self::Ca(value) => {
                let trust = ca::resolve(value)?.parse();
                Ok((trust.map_err(|error| Failure::usage(format!("--tls-ca {value} {error}")))?, None))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use kv_client::tls::secret::ClusterSecret;

    use super::*;

    const INTERVAL: Duration = Duration::from_millis(1);
    const HANG_TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn a_changed_ca_file_renews_the_connector_and_an_invalid_one_does_not() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("ca");
        let replace = |text: &str| {
            fs::write(directory.path().join("next"), text).unwrap();
            fs::rename(directory.path().join("next"), &file).unwrap();
        };
        let new_ca = || Authority::of(&ClusterSecret::generate().unwrap()).unwrap().fingerprint().to_string();
        let source = || TlsSource::Ca(file.display().to_string());
        replace(&new_ca());
        let connector = source().connector(INTERVAL).unwrap();
        replace("sha256:cut");
        assert!(source().apply(&connector).is_err());
        assert_eq!(connector.renewals(), 1);
        replace(&new_ca());
        let deadline = Instant::now() + HANG_TIMEOUT;
        while connector.renewals() < 2 {
            assert!(Instant::now() < deadline, "the file was not read again");
            thread::sleep(INTERVAL);
        }
    }
}
