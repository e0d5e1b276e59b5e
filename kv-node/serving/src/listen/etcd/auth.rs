//! Decides which clients an etcd port admits, and serves Authenticate and AuthStatus through kv's own login.
//!
//! Invariants: a login token must be unexpired when a call begins, and then lasts as long as the call, because no client
//! can replace the token of a stream. A new password, a rotated secret, a deleted user and a revoked role still affect
//! open streams.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use kv_etcd::{Body, Error, unauthenticated};
use kv_net::tls::validity::Validity;
use kv_node_base::config::Config;
use kv_node_catalog::access::Principal;
use kv_node_listeners::{gate, is_kept_out};
use kv_node_state::connections::limits::Peer;
use kv_node_state::node::NodeShared;
use kv_node_state::security::access::caller::{Caller, CallerPermissions};
use kv_node_state::security::access::credentials::{self, UserCredential};
use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::access_service_client::AccessServiceClient;
use kv_proto::pb::access::v1::{LoginRequest, SecurityMode};
use kv_proto::pb::etcd::etcdserverpb::{AuthStatusResponse, AuthenticateRequest, AuthenticateResponse, ResponseHeader};
use tonic::Code;

const REMOTE_DENIED: &str = "this cluster is insecure, so it accepts etcd clients only from localhost: run `kvctl \
 security enable`, or start its nodes with --open-to-the-network";

const NO_CATALOG: &str = "the node has not received the catalog yet: retry, or use another node";

/// Returns the peer of a request, unless its connection may make no calls.
pub(super) fn admit_peer<'r>(shared: &NodeShared, request: &'r Request) -> Result<&'r Peer, Error> {
    let peer = request.extensions().get::<Peer>().ok_or(Error::PermissionDenied)?;
    check_address(peer.address.ip(), shared.view.load().access().mode, &shared.config).inspect_err(|_| {
        shared.audit_denial(&Caller::Anonymous, Some(peer.address.ip()), "etcd", REMOTE_DENIED.to_owned());
    })?;
    if peer.permit.is_overflow() { Err(Error::TooManyRequests) } else { Ok(peer) }
}

fn check_address(client: IpAddr, mode: SecurityMode, config: &Config) -> Result<(), Error> {
    if is_kept_out(client, mode == SecurityMode::Required, config) {
        return Err(Error::Other(Code::PermissionDenied, REMOTE_DENIED.to_owned()));
    }
    Ok(())
}

/// Identifies a caller by its token, or else by its certificate, as etcd does.
pub(super) fn identify(shared: &NodeShared, peer: &Peer, headers: &HeaderMap) -> Result<Caller, Error> {
    let token = token(headers);
    let mut caller = gate::authenticate(shared, peer, token, "etcd").map_err(|error| {
        let expected = match (token, &peer.proven) {
            (Some(_), _) => Some(Error::InvalidToken),
            (None, None) => Some(Error::NoUser),
            (None, Some(_)) => None,
        };
        refusal(error, peer, expected)
    })?;
    if let Caller::User(UserCredential::Token(login)) = &mut caller {
        login.validity.expires_ms = Validity::NEVER;
    }
    Ok(caller)
}

pub(super) fn token(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get("token").or_else(|| headers.get(AUTHORIZATION)).filter(|value| !value.is_empty())?;
    let text = value.to_str().unwrap_or_default();
    Some(gate::bearer_token(text).unwrap_or(text))
}

/// Replaces a refusal of credentials with the error that etcd clients expect. The audit log has the reason. A client
/// that has exposed its credentials on the network is told so.
fn refusal(error: ServiceError, peer: &Peer, expected: Option<Error>) -> Error {
    if !matches!(error, ServiceError::Unauthenticated { .. }) {
        return error.into();
    }
    let expected = expected.filter(|_| !Peer::is_remote_plaintext(Some(peer)));
    expected.unwrap_or_else(|| Error::Other(error.code(), error.to_string()))
}

/// Returns the header of a response that concerns no store.
pub(super) fn header(shared: &NodeShared) -> ResponseHeader {
    ResponseHeader { member_id: shared.node().0, ..ResponseHeader::default() }
}

/// A node without the catalog knows no users, and clients give up after the error for a wrong password.
fn known_mode(shared: &NodeShared) -> Result<SecurityMode, Error> {
    let view = shared.view.load();
    let known = (view.version() > 0).then(|| view.access().mode);
    known.ok_or_else(|| Error::Other(Code::Unavailable, NO_CATALOG.to_owned()))
}

/// Serves Authenticate. `routes` has the node's gRPC services, which throttle and audit logins.
pub(super) async fn authenticate(
    shared: &NodeShared,
    routes: axum::Router,
    peer: Peer,
    body: Body,
) -> Result<Body, Error> {
    let AuthenticateRequest { name, password } = unauthenticated::request(body).await?;
    if matches!(known_mode(shared)?, SecurityMode::Unspecified | SecurityMode::Open) {
        return Err(Error::AuthDisabled);
    }
    // Some clients take only a password, and never log in again. An API key serves them as a token that lasts.
    let token = if !Peer::is_remote_plaintext(Some(&peer))
        && let Some(owner) = api_key_owner(shared, password.trim())
        && owner.user.name == name
    {
        shared.audit_key_login(&owner, peer.address.ip());
        password.trim().to_owned()
    } else {
        let mut request = tonic::Request::new(LoginRequest { user: name, password });
        request.extensions_mut().insert(peer.clone());
        let refuse = |status| refusal(ServiceError::from_status(&status), &peer, Some(Error::WrongPassword));
        AccessServiceClient::new(routes).login(request).await.map_err(refuse)?.into_inner().token
    };
    Ok(unauthenticated::response(&AuthenticateResponse { header: Some(header(shared)), token }))
}

fn api_key_owner(shared: &NodeShared, text: &str) -> Option<Arc<Principal>> {
    let key = credentials::read_api_key(text)?;
    let permissions = shared.authenticate(&Caller::User(key), &shared.view.load());
    if let Ok(CallerPermissions::Bound(principal)) = permissions { Some(principal) } else { None }
}

/// Serves AuthStatus.
pub(super) async fn status(shared: &NodeShared, body: Body) -> Result<Body, Error> {
    unauthenticated::request::<()>(body).await?;
    let enabled = known_mode(shared)? == SecurityMode::Required;
    Ok(unauthenticated::response(&AuthStatusResponse { header: Some(header(shared)), enabled, auth_revision: 1 }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_insecure_cluster_admits_only_local_etcd_clients_unless_it_is_opened() {
        let check = |client: &str, mode, open_to_the_network| {
            let config = Config { open_to_the_network, ..Config::default() };
            check_address(client.parse().unwrap(), mode, &config).map_err(|error| error.code())
        };
        for local in ["127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            assert_eq!(check(local, SecurityMode::Open, false), Ok(()));
        }
        for remote in ["192.0.2.1", "::ffff:192.0.2.1", "2001:db8::1"] {
            assert_eq!(check(remote, SecurityMode::Open, false), Err(Code::PermissionDenied));
            assert_eq!(check(remote, SecurityMode::Started, false), Err(Code::PermissionDenied));
            assert_eq!(check(remote, SecurityMode::Unspecified, false), Err(Code::PermissionDenied));
            assert_eq!(check(remote, SecurityMode::Open, true), Ok(()));
            assert_eq!(check(remote, SecurityMode::Required, false), Ok(()));
        }
    }
}
