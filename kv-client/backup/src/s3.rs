//! The client of an S3-compatible store.
//!
//! `object_store` composes requests and parses responses. Everything between is [`service`]: checksums, signatures,
//! credentials, retries and timeouts (docs/adr/0054).
//!
//! Not here: what is requested (target); which variables and files configure the client (`s3_settings`).

pub(crate) mod fuzzing;
pub(crate) mod post;
mod service;
mod credentials;
mod providers;
mod http;
mod dialer;
mod retry;
mod failure;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use kv_net::tls::pem;
use kv_net::tls::roots::RootsVerifier;
use object_store::aws::AmazonS3Builder;
use object_store::client::{ClientOptions, HttpClient, HttpConnector};
use object_store::{ObjectStore, RetryConfig};
use rustls::{ClientConfig, RootCertStore};

use self::credentials::CredentialCache;
use self::failure::{Failure, Kind, causes};
use self::http::Http;
use self::providers::Providers;
pub(crate) use self::retry::Reporter;
use self::retry::Retrier;
pub use self::retry::Startup;
use self::service::S3Service;
use crate::s3_settings::{Proxies, S3Settings};

/// Opens a bucket whose name is valid. Contacts neither the store nor a source of credentials.
pub(crate) fn open(
    bucket: &str,
    settings: S3Settings,
    startup: Startup,
    report: Reporter,
) -> Result<Arc<dyn ObjectStore>, String> {
    let S3Settings { source, region, endpoint, ca_bundle, proxies } = settings;
    source?;
    for warning in &proxies.warnings {
        report(warning);
    }
    let tls = Arc::new(tls_config(ca_bundle.as_deref())?);
    let http = Arc::new(Http::new(&tls, proxies));
    let direct = Http::new(&tls, Proxies::default());
    let service = S3Service {
        providers: Providers { remote: Arc::clone(&http), direct, region: region.clone() },
        http,
        region: region.clone(),
        credentials: CredentialCache::new(Arc::clone(&report)),
        retrier: Retrier::new(report, startup),
        omits_md5: AtomicBool::new(false),
    };
    let mut store = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_region(region)
        .with_http_connector(Connector(HttpClient::new(service)))
        .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
        .with_skip_signature(true)
        // Without keys the builder would set up a client for instance metadata.
        .with_access_key_id("unused")
        .with_secret_access_key("unused")
        // Not every store has DeleteObjects.
        .with_disable_bulk_delete(true);
    if let Some(endpoint) = endpoint {
        store = store.with_endpoint(endpoint);
    }
    Ok(Arc::new(store.build().map_err(|error| error.to_string())?))
}

/// Whether the store rejected the form of a request, such as its `If-None-Match` or its `Range`.
pub(crate) fn is_rejection(error: &object_store::Error) -> bool {
    causes(error).filter_map(|cause| cause.downcast_ref::<Failure>()).any(|failure| failure.kind == Kind::Rejected)
}

/// Trusts the system's CAs and those of the bundle.
fn tls_config(ca_bundle: Option<&str>) -> Result<ClientConfig, String> {
    let mut roots = RootCertStore::empty();
    if let Some(path) = ca_bundle {
        let invalid = |why: String| format!("the CA bundle {path} (AWS_CA_BUNDLE or ca_bundle) {why}");
        let file = std::fs::read(path).map_err(|error| invalid(format!("cannot be read: {error}")))?;
        roots
            .add_parsable_certificates(pem::certificates(&file).map_err(|why| invalid(format!("is unusable: {why}")))?);
        if roots.is_empty() {
            return Err(invalid("contains no certificate in PEM format".to_owned()));
        }
    }
    let system = rustls_native_certs::load_native_certs();
    roots.add_parsable_certificates(system.certs);
    if let Some(error) = system.errors.first().filter(|_| roots.is_empty()) {
        return Err(format!("cannot read the system's CA certificates: {error}"));
    }
    trusting(roots)
}

fn trusting(roots: RootCertStore) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(|error| error.to_string())?;
    let verifier = Arc::new(RootsVerifier::new(Arc::new(roots)));
    Ok(builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// Hands `object_store` a client that is already built.
#[derive(Debug)]
struct Connector(HttpClient);

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}
