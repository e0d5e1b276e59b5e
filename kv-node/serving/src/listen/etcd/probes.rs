//! etcd's `/health`, `/livez`, `/readyz` and `/version`, with their parameters and sub-paths.
//!
//! Invariants: `/livez` needs no quorum; a response names no keyspace, because it needs no credentials.

use axum::extract::Query;
use axum::http::header::CONTENT_TYPE;
use axum::http::{StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use kv_etcd::{Error, HealthCheck, VERSION};

use super::stores::Stores;

const JSON: &str = "application/json";

const NOT_FOUND: &str =
    "this port serves the etcd v3 API over gRPC and as JSON under /v3/, and /health, /livez, /readyz and /version\n";

const UNAVAILABLE: &str = "the keyspace is unavailable";

#[derive(Clone, Copy)]
enum Check {
    Live,
    Ready(HealthCheck),
    /// The fault does not affect clients: a node whose replica is corrupt or a learner forwards their requests.
    Forwarded,
}

const LIVEZ: [(&str, Check); 1] = [("serializable_read", Check::Live)];

const READYZ: [(&str, Check); 4] = [
    ("data_corruption", Check::Forwarded),
    ("serializable_read", Check::Ready(HealthCheck::SerializableRead)),
    ("linearizable_read", Check::Ready(HealthCheck::LinearizableRead)),
    ("non_learner", Check::Forwarded),
];

/// A query. As in etcd, unknown names and values are ignored.
struct Parameters(Vec<(String, String)>);

impl Parameters {
    fn first(&self, wanted: &str) -> Option<&str> {
        self.0.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
    }

    fn excludes(&self, check: &str) -> bool {
        self.0.iter().any(|(name, value)| name == "exclude" && value == check)
    }
}

/// Answers a request that is neither for gRPC nor for the JSON gateway.
pub(super) async fn respond(stores: &Stores, uri: Uri) -> Response {
    let parameters = Parameters(Query::try_from_uri(&uri).map(|Query(pairs)| pairs).unwrap_or_default());
    let segments: Vec<_> = uri.path().split('/').skip(1).collect();
    match segments.as_slice() {
        ["health"] => health(stores, &parameters).await,
        ["livez", sub_path @ ..] => run_checks(stores, &LIVEZ, sub_path, &parameters).await,
        ["readyz", sub_path @ ..] => run_checks(stores, &READYZ, sub_path, &parameters).await,
        ["version"] => {
            let versions = format!(r#"{{"etcdserver":"{VERSION}","etcdcluster":"{VERSION}","storage":"{VERSION}"}}"#);
            ([(CONTENT_TYPE, JSON)], versions).into_response()
        }
        _ => (StatusCode::NOT_FOUND, NOT_FOUND).into_response(),
    }
}

async fn health(stores: &Stores, parameters: &Parameters) -> Response {
    let checks = async {
        if parameters.first("serializable") != Some("true") {
            stores.check_ready(HealthCheck::LinearizableRead).await?;
        }
        // The check of the space makes a serializable read too.
        stores
            .check(if parameters.excludes("NOSPACE") { HealthCheck::SerializableRead } else { HealthCheck::Space })
            .await
    };
    let reason = match checks.await {
        Ok(()) => return ([(CONTENT_TYPE, JSON)], r#"{"health":"true","reason":""}"#).into_response(),
        Err(Error::NoSpace) => "ALARM NOSPACE",
        Err(Error::NoLeader) => "RAFT NO LEADER",
        Err(_) => UNAVAILABLE,
    };
    let body = format!(r#"{{"health":"false","reason":"{reason}"}}"#);
    (StatusCode::SERVICE_UNAVAILABLE, [(CONTENT_TYPE, JSON)], body).into_response()
}

/// Runs the check that `sub_path` names, or else all that are not excluded.
async fn run_checks(stores: &Stores, checks: &[(&str, Check)], sub_path: &[&str], parameters: &Parameters) -> Response {
    let mut lines = Vec::new();
    let mut has_failed = false;
    for &(name, check) in checks {
        let is_selected = if sub_path.is_empty() { !parameters.excludes(name) } else { sub_path == [name] };
        if !is_selected {
            continue;
        }
        let result = match check {
            Check::Live => stores.check_live().await,
            Check::Ready(check) => stores.check_ready(check).await,
            Check::Forwarded => Ok(()),
        };
        has_failed |= result.is_err();
        lines.push(match result {
            Ok(()) => format!("[+]{name} ok\n"),
            Err(error @ (Error::NoLeader | Error::TimedOut)) => format!("[-]{name} failed: {}\n", error.text()),
            Err(_) => format!("[-]{name} failed: {UNAVAILABLE}\n"),
        });
    }
    if lines.is_empty() && !sub_path.is_empty() {
        (StatusCode::NOT_FOUND, NOT_FOUND).into_response()
    } else if has_failed {
        (StatusCode::SERVICE_UNAVAILABLE, lines.concat()).into_response()
    } else if parameters.first("verbose").is_some() {
        (lines.concat() + "ok\n").into_response()
    } else {
        "ok\n".into_response()
    }
}
