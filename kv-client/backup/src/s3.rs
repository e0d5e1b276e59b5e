//! An S3-compatible store: from the variables that the AWS tools read.
//!
//! Not here: what is asked of it (target).

use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector as Dialer;
use hyper_util::rt::TokioExecutor;
use object_store::aws::AmazonS3Builder;
use object_store::client::{
    ClientOptions, HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use object_store::{ObjectStore, RetryConfig};
use tokio::time::timeout;

use crate::error::{BackupError, Result};
use crate::s3_settings::S3Settings;

/// To reach the store.
const CONNECT: Duration = Duration::from_secs(5);

/// For a part there or back: also where a line moves 100 KB a second.
const REQUEST: Duration = Duration::from_secs(180);

/// A store that is away for so long is given up.
const PATIENCE: Duration = Duration::from_secs(300);

/// Reads and validates the `AWS_` variables of this process.
pub(crate) fn settings() -> Result<S3Settings> {
    let lookup = |name: &str| std::env::var_os(name).map(|value| value.to_string_lossy().into_owned());
    S3Settings::read(lookup).map_err(BackupError::Target)
}

/// Opens a bucket whose name is valid.
pub(crate) fn open(bucket: &str) -> Result<Arc<dyn ObjectStore>> {
    let S3Settings { access_key_id, secret_access_key, session_token, region, endpoint } = settings()?;
    let missing = |name| move || BackupError::Target(format!("s3://{bucket}: set {name}, as for the AWS tools"));
    let id = access_key_id.ok_or_else(missing("AWS_ACCESS_KEY_ID"))?;
    let secret = secret_access_key.ok_or_else(missing("AWS_SECRET_ACCESS_KEY"))?;
    let mut store = AmazonS3Builder::new()
        .with_bucket_name(bucket)
        .with_access_key_id(id)
        .with_secret_access_key(secret)
        .with_region(region)
        .with_http_connector(Connector)
        .with_retry(RetryConfig { retry_timeout: PATIENCE, ..RetryConfig::default() });
    if let Some(token) = session_token {
        store = store.with_token(token);
    }
    if let Some(endpoint) = endpoint {
        store = store.with_allow_http(endpoint.starts_with("http://")).with_endpoint(endpoint);
    }
    let store = store.build().map_err(|error| BackupError::Target(format!("s3://{bucket}: {error}")))?;
    Ok(Arc::new(store))
}

/// Speaks HTTP by the libraries that are there anyway.
#[derive(Debug)]
struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let fail = |source| object_store::Error::Generic { store: "S3", source };
        let mut dialer = Dialer::new();
        dialer.enforce_http(false);
        dialer.set_connect_timeout(Some(CONNECT));
        dialer.set_nodelay(true);
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let tls = HttpsConnectorBuilder::new().with_provider_and_native_roots(provider);
        let tls = tls.map_err(|error| fail(error.into()))?;
        let connector = tls.https_or_http().enable_http1().wrap_connector(dialer);
        Ok(HttpClient::new(Speaker(Client::builder(TokioExecutor::new()).build(connector))))
    }
}

#[derive(Debug)]
struct Speaker(Client<HttpsConnector<Dialer>, HttpRequestBody>);

#[tonic::async_trait]
impl HttpService for Speaker {
    async fn call(&self, request: HttpRequest) -> std::result::Result<HttpResponse, HttpError> {
        let answer = timeout(REQUEST, self.0.request(request)).await;
        let answer = answer.map_err(|late| HttpError::new(HttpErrorKind::Timeout, late))?;
        let answer = answer.map_err(|error| {
            let kind = if error.is_connect() { HttpErrorKind::Connect } else { HttpErrorKind::Interrupted };
            HttpError::new(kind, error)
        })?;
        let broken = |error| HttpError::new(HttpErrorKind::Interrupted, error);
        Ok(answer.map(|body| HttpResponseBody::new(body.map_err(broken))))
    }
}
