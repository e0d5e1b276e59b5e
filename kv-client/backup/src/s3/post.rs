//! Posts JSON documents with the HTTP client of backups, for the node's alert webhook.
//!
//! Invariants: no error contains any part of the URL, which may be a secret; redirects are not followed; the body of a
//! response is never read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_net::tls::pem;
use rustls::RootCertStore;
use tonic::codegen::http::Request;
use tonic::codegen::http::header::{AUTHORIZATION, CONTENT_TYPE, USER_AGENT};

use super::failure::Kind;
use super::http::Http;
use super::trusting;
use crate::s3_settings::Proxies;

const NO_RESPONSE: &str = "the receiver did not respond in time";

/// A client for one URL. It uses the proxy that the variables of the process name.
pub struct JsonPoster {
    http: Http,
    url: String,
    authorization: Option<String>,
}

impl JsonPoster {
    /// Creates a client that trusts the system's CAs and those in `ca_pem`, which may be empty. Blocking: reads the
    /// system's CAs.
    ///
    /// # Errors
    /// If `ca_pem` is malformed.
    pub fn new(url: String, authorization: Option<String>, ca_pem: &str) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        if !ca_pem.is_empty() {
            roots.add_parsable_certificates(pem::certificates(ca_pem.as_bytes()).map_err(|error| error.to_string())?);
        }
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Ok(Self { http: Http::new(&Arc::new(trusting(roots)?), Proxies::of_process()), url, authorization })
    }

    /// Posts a document once, and returns the HTTP status.
    ///
    /// # Errors
    /// If no response arrives within `timeout`.
    pub async fn post(&self, json: Bytes, timeout: Duration) -> Result<u16, &'static str> {
        let mut request =
            Request::post(self.url.as_str()).header(CONTENT_TYPE, "application/json").header(USER_AGENT, "kv-node");
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization.as_str());
        }
        let request = request.body(json).map_err(|_| "the URL or the token is malformed")?;
        let status = tokio::time::timeout(timeout, self.http.status(request, timeout)).await;
        status.map_err(|_| NO_RESPONSE)?.map_err(|failure| match failure.kind {
            Kind::Stalled => NO_RESPONSE,
            Kind::Unresolved => "the receiver's host name does not resolve",
            Kind::Unreachable => "cannot connect to the receiver",
            Kind::Transient => "the connection to the receiver broke",
            Kind::Rejected | Kind::Permanent => {
                "TLS failed, or a proxy refused the connection: the receiver's certificate must be current, name its \
                 host, and come from a CA of the system or of the webhook"
            }
        })
    }
}
