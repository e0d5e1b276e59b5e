//! Client credentials: a fixed API key or token, a rotating token, or a password that is exchanged for tokens.
//!
//! Invariants: no message or log line shows a token or a password.
//!
//! Not here: TLS (kv-net); caching a rotating token (`token_source`).

use std::convert::Infallible;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::{FutureExt as _, TryFutureExt as _};
use kv_proto::errors::{Explained, Outcome, ServiceError};
use kv_proto::pb::access::v1::LoginRequest;
use kv_proto::pb::access::v1::access_service_client::AccessServiceClient;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::token::Token;
use super::token_source::TokenSource;

/// A call is repeated with a new token at most this often: a provider may return a different invalid token each time.
pub(crate) const REAUTHENTICATIONS_MAX: u32 = 3;

/// The client logs in again this long before its token expires.
const TOKEN_RENEWAL_MARGIN: Duration = Duration::from_secs(300);

/// Another login does not help if a node refuses a token that is younger than this.
const RELOGIN_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The timeout of a login. Hashing a password takes tens of milliseconds, and logins may queue at the node.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The credentials with which a client authenticates. Clones share their token.
#[derive(Clone, Default)]
pub struct Credentials(Option<Arc<CredentialSource>>);

enum CredentialSource {
    /// An API key or a token.
    Text(String),
    Rotating(TokenSource),
    Password {
        user: String,
        password: String,
        login: Mutex<Option<Login>>,
    },
}

/// The result of a login with a password.
struct Login {
    token: Arc<Token>,
    expires: SystemTime,
}

impl Login {
    /// Returns whether the token can be reused. A recent token is used whatever the local clock says, which may be
    /// wrong.
    fn is_usable(&self) -> bool {
        let lasts = self.token.obtained.elapsed() < TOKEN_RENEWAL_MARGIN
            || SystemTime::now() + TOKEN_RENEWAL_MARGIN < self.expires;
        lasts && !self.token.is_superseded()
    }
}

impl Credentials {
    /// Authenticates with an API key from `kvctl api-key create`, or with a token.
    pub fn bearer(text: impl Into<String>) -> Self {
        Self(Some(Arc::new(CredentialSource::Text(text.into().trim().to_owned()))))
    }

    /// [`Credentials::bearer`] under the name that the clients of all languages share.
    pub fn token(text: impl Into<String>) -> Self {
        Self::bearer(text)
    }

    /// Uses the API key or token in a UTF-8 file that another program renews, such as a Kubernetes projected token.
    ///
    /// The client reads the file again every 10 s, and at once when a node refuses the token. If a later read fails,
    /// the previous token stays in use.
    pub fn token_file(path: impl Into<PathBuf>) -> Self {
        let path = path.into();
        let path = std::path::absolute(&path).unwrap_or(path);
        Self(Some(Arc::new(CredentialSource::Rotating(TokenSource::file(path)))))
    }

    /// Uses the token that `provider` returns. The client calls it whenever it would read a [token
    /// file](Self::token_file), so a provider that asks an issuer should cache the answer. A call that takes more than
    /// 10 s is cancelled, and it must not block the thread. The client's errors quote the provider's.
    ///
    /// ```
    /// # async fn fetch_token() -> std::io::Result<String> { Ok(String::new()) }
    /// let credentials = kv_client::connection::Credentials::token_provider(|| async { fetch_token().await });
    /// ```
    pub fn token_provider<P, F, E>(provider: P) -> Self
    where
        P: Fn() -> F + Send + Sync + 'static,
        F: Future<Output = Result<String, E>> + Send + 'static,
        E: fmt::Display + 'static,
    {
        let source = TokenSource::provider(Box::new(move || provider().map_err(|error| error.to_string()).boxed()));
        Self(Some(Arc::new(CredentialSource::Rotating(source))))
    }

    /// Authenticates with a password. The client logs in when it first connects, and again before its token expires.
    pub fn password(user: impl Into<String>, password: impl Into<String>) -> Self {
        let proof =
            CredentialSource::Password { user: user.into(), password: password.into(), login: Mutex::default() };
        Self(Some(Arc::new(proof)))
    }

    /// Returns whether any credentials are configured.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.0.is_some()
    }

    /// Adds the credentials to a request, after logging in over `channel` if necessary.
    ///
    /// # Errors
    /// If the login fails, or no token can be loaded.
    pub async fn authorize<T>(&self, channel: &Channel, request: &mut Request<T>) -> Result<(), Status> {
        let token = match self.source() {
            // The caller may have no pool that keeps the token fresh.
            Some(source) => Some(source.fresh_token().await.map_err(unauthenticated)?),
            None => self.current_token(channel).await?,
        };
        if let Some(token) = token {
            token.add_to(request);
        }
        Ok(())
    }

    /// The token for a request over this channel; None without credentials.
    pub(super) async fn current_token(&self, channel: &Channel) -> Result<Option<Arc<Token>>, Status> {
        let Some(proof) = &self.0 else { return Ok(None) };
        Ok(Some(match &**proof {
            CredentialSource::Text(text) => Token::new(text).map_err(Status::unauthenticated)?,
            CredentialSource::Rotating(source) => source.token().await.map_err(unauthenticated)?,
            CredentialSource::Password { user, password, login } => {
                let known = login.lock().as_ref().filter(|login| login.is_usable()).map(|login| login.token.clone());
                match known {
                    Some(token) => token,
                    // Not under the lock: other nodes may answer sooner than this one.
                    None => {
                        let new = log_in(channel, user, password).await?;
                        login.lock().insert(new).token.clone()
                    }
                }
            }
        }))
    }

    /// Returns whether a new request would still carry this token.
    pub(super) fn is_current(&self, token: &Token) -> bool {
        match self.0.as_deref() {
            Some(CredentialSource::Password { login, .. }) => {
                login.lock().as_ref().is_some_and(|login| login.is_usable() && login.token.header == token.header)
            }
            Some(CredentialSource::Rotating(_) | CredentialSource::Text(_)) | None => !token.is_superseded(),
        }
    }

    /// Waits until a token file or provider has given its first token.
    pub(super) async fn load_first_token(&self, deadline: Instant) -> Result<(), ServiceError> {
        let Some(source) = self.source() else { return Ok(()) };
        match timeout_at(deadline, source.token()).await {
            Ok(loaded) => loaded.map(drop).map_err(unauthenticated),
            Err(_) => Err(still_loading(source)),
        }
    }

    /// Loads a rotating token periodically, for as long as it is polled.
    pub(super) async fn keep_fresh(&self) -> Infallible {
        match self.source() {
            Some(source) => source.keep_fresh().await,
            None => std::future::pending().await,
        }
    }

    /// Succeeds if the next request will carry another token than the one that a node has refused. Otherwise returns
    /// the call's error.
    pub(super) async fn replace(
        &self,
        refused: &Token,
        refusal: &Explained,
        deadline: Instant,
    ) -> Result<(), Explained> {
        match self.0.as_deref() {
            Some(CredentialSource::Rotating(source)) => match timeout_at(deadline, source.replace(refused)).await {
                Ok(Ok(true)) => Ok(()),
                Ok(Ok(false)) => Err(refusal.clone()),
                Ok(Err(cause)) => Err(unauthenticated(format!("{refusal}; {cause}")).into()),
                Err(_) => Err(still_loading(source).into()),
            },
            // A login's token also ends when the cluster's secret is replaced.
            Some(CredentialSource::Password { .. }) if refused.obtained.elapsed() >= RELOGIN_INTERVAL_MIN => {
                refused.supersede();
                Ok(())
            }
            Some(CredentialSource::Password { .. } | CredentialSource::Text(_)) | None => Err(refusal.clone()),
        }
    }

    /// Whether tokens come from a file or a provider, so that successive ones may name different users.
    pub(super) fn rotates(&self) -> bool {
        self.source().is_some()
    }

    fn source(&self) -> Option<&TokenSource> {
        if let Some(CredentialSource::Rotating(source)) = self.0.as_deref() { Some(source) } else { None }
    }
}

fn unauthenticated(why: String) -> ServiceError {
    ServiceError::Unauthenticated { why }
}

/// An error that is retried, because the attempt's time may be shorter than the request's.
fn still_loading(source: &TokenSource) -> ServiceError {
    ServiceError::DeadlineExceeded { stage: format!("a wait for {}", source.name()), outcome: Outcome::NotApplied }
}

async fn log_in(channel: &Channel, user: &str, password: &str) -> Result<Login, Status> {
    let mut request = Request::new(LoginRequest { user: user.to_owned(), password: password.to_owned() });
    request.set_timeout(LOGIN_TIMEOUT);
    let given = AccessServiceClient::new(channel.clone()).login(request).await?.into_inner();
    let token = Token::new(&given.token).map_err(Status::unauthenticated)?;
    Ok(Login { token, expires: UNIX_EPOCH + Duration::from_millis(given.expires_ms) })
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Credentials(set)" } else { "Credentials(none)" })
    }
}
