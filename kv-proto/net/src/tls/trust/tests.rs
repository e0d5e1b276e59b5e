//! Handshakes with peers that support only one version of TLS, and that may lack the key of their certificate.

use std::io;
use std::time::Duration;

use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, ServerConfig};
use tokio::io::duplex;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;
use crate::tls::acceptor::{Acceptor, authorities_of};
use crate::tls::authority::Authority;
use crate::tls::connector::{Connector, NOT_TRUSTED, Trust};
use crate::tls::secret::ClusterSecret;
use crate::tls::{Certified, NODE};

fn authority() -> Authority {
    Authority::of(&ClusterSecret::generate().unwrap()).unwrap()
}

fn issue(authority: &Authority, holder: Holder) -> Certified {
    authority.issue(holder, &[], Duration::from_secs(24 * 3600)).unwrap()
}

/// Presents the certificate of `presented` and signs with the key of `signer`.
fn presenting(presented: &Certified, signer: &Certified) -> Arc<SingleCertAndKey> {
    let key = provider().key_provider.load_private_key(signer.key.clone_key()).unwrap();
    Arc::new(SingleCertAndKey::from(CertifiedKey::new(presented.chain.clone(), key)))
}

#[tokio::test]
async fn in_both_tls_versions_a_server_needs_the_key_of_its_certificate() {
    let ours = authority();
    let (node, other) = (issue(&ours, Holder::Node), issue(&ours, Holder::Node));
    let pinned = vec![ours.fingerprint()];
    for trust in [Trust::Cluster(pinned.clone()), Trust::Peers(pinned), Trust::roots(ours.pem().as_bytes()).unwrap()] {
        let connector = Connector::new(trust.clone(), None).unwrap();
        for version in [&TLS12, &TLS13] {
            let connect = async |signer: &Certified| {
                let config = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[version]);
                let config = config.unwrap().with_no_client_auth().with_cert_resolver(presenting(&node, signer));
                let server = TlsAcceptor::from(Arc::new(config));
                let (near, far) = duplex(1 << 16);
                let (connected, _) = tokio::join!(connector.connect(NODE, near), server.accept(far));
                connected.map(|stream| stream.get_ref().1.protocol_version())
            };
            assert_eq!(connect(&node).await.unwrap(), Some(version.version), "{trust:?}");
            let refused = connect(&other).await.unwrap_err().to_string();
            assert!(refused.starts_with(NOT_TRUSTED), "{trust:?} with {version:?}: {refused}");
        }
    }
}

#[tokio::test]
async fn in_both_tls_versions_a_client_needs_the_key_of_its_certificate() {
    let (ours, company) = (authority(), authority());
    let trusted = (vec![ours.fingerprint()], Some(authorities_of(company.pem().as_bytes()).unwrap()));
    let acceptor = Acceptor::new(issue(&ours, Holder::Node), None, trusted).unwrap();
    for (issuer, holder) in [(&ours, Holder::Node), (&ours, Holder::Operator), (&company, Holder::Named("ann".into()))]
    {
        let (own, other) = (issue(issuer, holder.clone()), issue(issuer, holder.clone()));
        for version in [&TLS12, &TLS13] {
            let accept = async |signer: &Certified| {
                let verifier = Arc::new(ClusterTrust::new(vec![ours.fingerprint()], true));
                let config = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[version]);
                let config = config.unwrap().dangerous().with_custom_certificate_verifier(verifier);
                let client = TlsConnector::from(Arc::new(config.with_client_cert_resolver(presenting(&own, signer))));
                let (near, far) = duplex(1 << 16);
                let name = ServerName::try_from(NODE).unwrap();
                let (_, accepted) = tokio::join!(client.connect(name, near), acceptor.accept(far));
                accepted.map(|(stream, peer)| (stream.get_ref().1.protocol_version(), peer.map(|peer| peer.holder)))
            };
            assert_eq!(accept(&own).await.unwrap(), (Some(version.version), Some(holder.clone())));
            let refused: io::Error = accept(&other).await.unwrap_err();
            let cause = refused.get_ref().and_then(|cause| cause.downcast_ref::<Error>());
            assert_eq!(
                cause,
                Some(&Error::InvalidCertificate(CertificateError::BadSignature)),
                "{holder:?}, {version:?}"
            );
        }
    }
}
