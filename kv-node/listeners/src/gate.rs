//! Authentication middleware for all gRPC services: identifies each request's [`Caller`] and checks that it may call
//! the method.
//!
//! Invariants: credentials are accepted only over TLS or loopback; a rejected caller learns nothing except the
//! rejection.
//!
//! Not here: authorization for individual keys (`serve`, `requests`).

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
#[cfg(not(feature = "sim"))]
use kv_net::http::ActionAttempt;
use kv_net::tls::authority::Holder;
use kv_node_base::time::now_ms;
use kv_node_state::connections::limits::Peer;
use kv_node_state::node::NodeShared;
use kv_node_state::security::access::caller::{Caller, CallerPermissions, unknown};
use kv_node_state::security::access::credentials::{self, ExternalProof, UserCredential};
use kv_node_state::security::access::jwt::is_jwt;
use kv_node_state::security::access::methods::{AccessRule, access_rule, word};
use kv_node_state::security::access::permission_guard::PermissionGuard;
use kv_node_state::security::audit::actor::Actor;
use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::{GetCallerRequest, SecurityMode, Verb};
use kv_proto::rpc::Rpc as _;
use tonic::Status;

/// Attaches its caller to an authorized request. Rejects any other request, and audits it unless it is a login check.
pub(super) fn admit(shared: &Arc<NodeShared>, request: &mut Request) -> Result<(), Status> {
    let rule = access_rule(request.uri().path());
    match authorize(shared, request, rule) {
        Ok((caller, guard)) => {
            if let Some(AccessRule::Cluster(verb)) = rule
                && !matches!(caller, Caller::Node | Caller::Operator)
            {
                check_again_after_body(Arc::clone(shared), caller.clone(), verb, request);
            }
            request.extensions_mut().insert(caller);
            if let Some((guard, actor)) = guard {
                request.extensions_mut().insert(guard);
                request.extensions_mut().insert(actor);
            }
            Ok(())
        }
        Err(error) if is_login_check(request) => Err(error.into()),
        Err(error) => {
            let path = request.uri().path();
            let peer = request.extensions().get();
            let who = caller(shared, peer, request).unwrap_or_default();
            // Omit unknown method names, so that a client cannot fill the log with invented ones.
            audit_refusal(shared, &who, peer, rule.map_or("an unknown call", |_| call(path)), &error);
            Err(error.into())
        }
    }
}

/// Makes the body of an administrative call end with an error if its caller has lost the permission by then. A client
/// can delay the end of its request for as long as it likes.
fn check_again_after_body(shared: Arc<NodeShared>, caller: Caller, verb: Verb, request: &mut Request) {
    let peer = request.extensions().get::<Peer>().cloned();
    let does = call(request.uri().path()).to_owned();
    let check = stream::once(async move {
        let permissions = shared.authenticate(&caller, &shared.view.load()).map_err(ServiceError::from);
        permissions
            .and_then(|permissions| permissions.may(verb, "make this call: the permission was revoked"))
            .inspect_err(|error| audit_refusal(&shared, &caller, peer.as_ref(), &does, error))
            .map(|()| Bytes::new())
            .map_err(Status::from)
    });
    let body = std::mem::take(request.body_mut()).into_data_stream();
    *request.body_mut() = Body::from_stream(body.chain(check.map_err(axum::Error::new)));
}

/// Identifies the caller of a request that is not for one of kv's services, by its token or else by its certificate. A
/// refusal is audited as the action `does`.
pub fn authenticate(shared: &NodeShared, peer: &Peer, token: Option<&str>, does: &str) -> Result<Caller, ServiceError> {
    let audit = |who: &Caller, error: &ServiceError| audit_refusal(shared, who, Some(peer), does, error);
    let shown = token.map(|text| of_token(shared, text, Peer::is_remote_plaintext(Some(peer)))).transpose();
    let shown = shown.inspect_err(|error| audit(&Caller::Anonymous, error))?;
    let caller = shown.filter(|caller| *caller != Caller::Anonymous).or_else(|| proven(peer)).unwrap_or_default();
    let view = shared.view.load();
    shared.authenticate(&caller, &view).map_err(ServiceError::from).inspect_err(|error| audit(&caller, error))?;
    note_if_anonymous(shared, &caller, Some(peer), view.access().mode);
    Ok(caller)
}

fn audit_refusal(shared: &NodeShared, who: &Caller, peer: Option<&Peer>, does: &str, error: &ServiceError) {
    shared.audit_denial(who, Peer::ip(peer), does, error.to_string());
}

/// Records a client that would be refused once the cluster requires authentication.
fn note_if_anonymous(shared: &NodeShared, caller: &Caller, peer: Option<&Peer>, mode: SecurityMode) {
    if *caller == Caller::Anonymous
        && mode == SecurityMode::Started
        && let Some(peer) = peer
    {
        shared.anonymous_clients.note(peer.address.ip());
    }
}

/// Whether a request has no credentials and only asks who the caller is, as each page of the console does before the
/// browser can send its token. Refusing it is no security event: no credential was wrong, and no action was attempted.
fn is_login_check(request: &Request) -> bool {
    #[cfg(not(feature = "sim"))]
    if request.extensions().get::<ActionAttempt>().is_some() {
        return false;
    }
    request.uri().path() == GetCallerRequest::PATH && is_anonymous(request)
}

/// Whether a request has neither a token nor a client certificate.
fn is_anonymous(request: &Request) -> bool {
    !request.headers().contains_key(AUTHORIZATION) && request.extensions().get::<Peer>().and_then(proven).is_none()
}

/// Whether the cluster accepts the caller's credentials, or needs none. [`admit`] also passes calls for which this is
/// false: health checks, logins, and streams whose messages are refused one by one.
pub(super) fn is_authenticated(shared: &NodeShared, request: &Request) -> bool {
    authorize(shared, request, access_rule(request.uri().path()))
        .is_ok_and(|(caller, _)| caller.permissions(shared.view.load().access(), now_ms).is_ok())
}

fn authorize(
    shared: &NodeShared,
    request: &Request,
    access_rule: Option<AccessRule>,
) -> Result<(Caller, Option<(PermissionGuard, Actor)>), ServiceError> {
    let peer = request.extensions().get::<Peer>();
    let path = request.uri().path();
    if access_rule == Some(AccessRule::Public) {
        return Ok((Caller::Anonymous, None));
    }
    let caller = match caller(shared, peer, request) {
        Err(ServiceError::Unauthenticated { why }) if access_rule == Some(AccessRule::PerMessage) => {
            Caller::Rejected(why)
        }
        caller => caller?,
    };
    let view = shared.view.load();
    let access = view.access();
    let permissions = match shared.authenticate(&caller, &view) {
        Err(_) if access_rule == Some(AccessRule::PerMessage) => return Ok((caller, None)),
        permissions => permissions?,
    };
    note_if_anonymous(shared, &caller, peer, access.mode);
    let denied = |what: &str| ServiceError::PermissionDenied { who: permissions.name(), what: what.to_owned() };
    match (access_rule, &permissions) {
        (Some(AccessRule::Node), _) if access.is_required() && caller != Caller::Node => Err(denied("act as a node")),
        (Some(AccessRule::Public | AccessRule::Authenticated | AccessRule::PerMessage | AccessRule::Node), _)
        | (_, CallerPermissions::Free) => Ok((caller, None)),
        (Some(AccessRule::Cluster(verb)), CallerPermissions::Bound(principal)) => {
            let (action, call) = (word(verb), call(path));
            let denial = format!("{action} the cluster: its roles lack the permission to {action} (call {call})");
            permissions.may(verb, &denial)?;
            // An external identity stays valid for as long as its issuer says, whatever the catalog holds by then.
            let user_id = principal.user.user_id;
            let actor = Actor::of_user(principal, Peer::ip(peer), &view);
            Ok((caller, access.user(user_id).map(|_| (PermissionGuard { user_id, verb }, actor))))
        }
        (None, CallerPermissions::Bound(_)) => Err(denied("make this call")),
    }
}

fn caller(shared: &NodeShared, peer: Option<&Peer>, request: &Request) -> Result<Caller, ServiceError> {
    peer.and_then(proven).map_or_else(|| shown(shared, request.headers(), Peer::is_remote_plaintext(peer)), Ok)
}

/// Returns the caller that the connection's client certificate identifies.
pub fn proven(peer: &Peer) -> Option<Caller> {
    Some(match peer.proven.clone()? {
        Holder::Node => Caller::Node,
        Holder::Operator => Caller::Operator,
        Holder::Named(name) => Caller::User(UserCredential::Named {
            name,
            roles: Vec::new(),
            proof: ExternalProof::Certificate,
            validity: peer.validity.clone(),
        }),
    })
}

/// Returns the caller that the `Authorization` header identifies.
pub fn shown(shared: &NodeShared, headers: &HeaderMap, is_plaintext: bool) -> Result<Caller, ServiceError> {
    let Some(shown) = headers.get(AUTHORIZATION) else { return Ok(Caller::Anonymous) };
    of_token(shared, shown.to_str().ok().and_then(bearer_token).unwrap_or_default(), is_plaintext)
}

/// Returns the caller that a login token, an API key or a JWT identifies.
fn of_token(shared: &NodeShared, text: &str, is_plaintext: bool) -> Result<Caller, ServiceError> {
    let provider = shared.keyring.provider().filter(|_| is_jwt(text));
    let mode = shared.view.load().access().mode;
    if matches!(mode, SecurityMode::Unspecified | SecurityMode::Open)
        && provider.is_none()
        && !credentials::is_one(text)
    {
        // This cluster does not authenticate, so the header is meant for a proxy.
        return Ok(Caller::Anonymous);
    }
    if is_plaintext {
        return Err(unknown("credentials were sent without TLS: connect with TLS and rotate them"));
    }
    if let Some(provider) = provider {
        return provider.read(text).map(Caller::User).map_err(|why| unknown(&why));
    }
    let shown = credentials::read(&shared.keyring.login_keys(), shared.cluster_id(), text);
    shown.map(Caller::User).ok_or_else(|| unknown("the credentials are not a token or API key of this cluster"))
}

/// The token in an `Authorization` header. The name of the scheme is case-insensitive (RFC 9110, 11.1).
pub fn bearer_token(header: &str) -> Option<&str> {
    let (scheme, token) = header.trim().split_once(' ')?;
    scheme.eq_ignore_ascii_case("Bearer").then(|| token.trim())
}

/// Returns the method name in a gRPC path.
fn call(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}
