//! Delivers the requests that `object_store` composes: adds a checksum, signs each attempt with current credentials,
//! and retries.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use md5::{Digest as _, Md5};
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService};
use tonic::codegen::http::header::{CONTENT_RANGE, RANGE};
use tonic::codegen::http::{HeaderValue, Method, Response, StatusCode};

use super::credentials::CredentialCache;
use super::dialer::proxy_name;
use super::failure::{ErrorResponse, Failure, Kind};
use super::http::Http;
use super::providers::{Issued, Providers};
use super::retry::Retrier;
use crate::s3_settings::S3Settings;

const CONTENT_MD5: &str = "content-md5";

/// The HTTP client of one bucket.
pub(super) struct S3Service {
    pub(super) http: Arc<Http>,
    pub(super) region: String,
    pub(super) providers: Providers,
    pub(super) credentials: CredentialCache,
    pub(super) retrier: Retrier,
    /// The store rejected a write with `Content-MD5` and accepted it without.
    pub(super) omits_md5: AtomicBool,
}

impl fmt::Debug for S3Service {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("S3Service").field("region", &self.region).finish_non_exhaustive()
    }
}

#[tonic::async_trait]
impl HttpService for S3Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut parts, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        // Object Lock requires a checksum. Content-MD5 is as old as S3, whereas many stores reject the x-amz-checksum
        // headers.
        if parts.method == Method::PUT && !self.omits_md5.load(Ordering::Relaxed) {
            let checksum = HeaderValue::try_from(BASE64_STANDARD.encode(Md5::digest(&body)));
            parts.headers.insert(CONTENT_MD5, checksum.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?);
        }
        let sha256 = digest(&SHA256, &body).as_ref().to_vec();
        let mut request = HttpRequest::from_parts(parts, body.into());
        let mut response = self.deliver(&request, &sha256).await;
        if response.as_ref().is_err_and(Failure::rejects_md5) && request.headers_mut().remove(CONTENT_MD5).is_some() {
            response = self.deliver(&request, &sha256).await;
            let is_accepted = response.as_ref().is_ok_and(|response| response.status().is_success());
            self.omits_md5.fetch_or(is_accepted, Ordering::Relaxed);
        }
        Ok(response.map_err(|failure| HttpError::new(HttpErrorKind::Unknown, failure))?.map(HttpResponseBody::from))
    }
}

impl S3Service {
    async fn deliver(&self, request: &HttpRequest, sha256: &[u8]) -> Result<Response<Bytes>, Failure> {
        self.retrier.run(|stall_timeout| self.attempt(request, sha256, stall_timeout)).await
    }

    async fn attempt(
        &self,
        request: &HttpRequest,
        sha256: &[u8],
        stall_timeout: Duration,
    ) -> Result<Response<Bytes>, Failure> {
        let mut keys = self.keys().await?;
        let mut may_renew = true;
        loop {
            let mut signed = request.clone();
            let authorized = AwsAuthorizer::new(&keys, "s3", &self.region).try_authorize(&mut signed, Some(sha256));
            authorized.map_err(|error| Failure::permanent(error.to_string()))?;
            let response = self.http.send(signed, stall_timeout).await?;
            if response.status().is_success() {
                return if request.headers().contains_key(RANGE) { as_partial(response) } else { Ok(response) };
            }
            let error = ErrorResponse::parse(&response, keys.token.as_deref());
            if may_renew && error.has_stale_credentials() {
                may_renew = false;
                self.credentials.discard(&keys);
                let renewed = self.keys().await?;
                if renewed != keys {
                    keys = renewed;
                    continue;
                }
            }
            let failure = error.failure();
            // Without a code of S3, an error that is not about the file is probably the proxy's own.
            let may_be_of_proxy = error.code.is_empty() && !matches!(error.status.as_u16(), 304 | 404 | 409 | 412);
            if may_be_of_proxy && let Some(proxy) = self.http.forwarding_proxy(request.uri()) {
                return Err(failure.context(&proxy_name(&proxy)));
            }
            // object_store turns these statuses into its own errors, such as NotFound, and quotes the body.
            let is_mapped =
                failure.kind == Kind::Permanent && matches!(error.status.as_u16(), 304 | 401 | 403 | 404 | 409 | 412);
            return if is_mapped { Ok(response.map(|_| Bytes::from(error.detail))) } else { Err(failure) };
        }
    }

    async fn keys(&self) -> Result<Arc<AwsCredential>, Failure> {
        self.credentials.get(SystemTime::now(), self.fetch_credentials()).await
    }

    /// Reads the settings again, since a profile may have changed.
    async fn fetch_credentials(&self) -> Result<Issued, Failure> {
        let source = S3Settings::of_process().and_then(|settings| settings.source).map_err(Failure::permanent)?;
        self.providers.fetch(&source).await
    }
}

/// Gives the response to a range request the status that `object_store` requires. rclone sends a range with status 200.
fn as_partial(mut response: Response<Bytes>) -> Result<Response<Bytes>, Failure> {
    if !response.headers().contains_key(CONTENT_RANGE) {
        return Err(Failure { kind: Kind::Rejected, message: "the store ignored the requested range".to_owned() });
    }
    *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    Ok(response)
}
