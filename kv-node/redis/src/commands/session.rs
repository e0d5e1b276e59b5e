//! Commands that set up a Redis connection: authentication, protocol version and database selection.

use bytes::Bytes;
use kv_proto::errors::ServiceError;
use kv_resp::{Protocol, Reply};
use kv_values::args::{Args, integer, quoted, wrong_number};

use super::Handler::{Discard, Exec, Multi, Now, Quit, Reset, Unwatch};
use super::{clients, commands, later};
use crate::client::{DATABASES, Port, Settings};
use crate::failure::{Failure, Result, error, refusal};
use crate::session::Session;
use crate::stats::unix_time;

commands! { "connection":
    "hello" -1 Anyone => later!(hello),
        "[protover [AUTH username password] [SETNAME clientname]]",
        "Selects RESP2 or RESP3, optionally authenticates, and describes the server.";
    "auth" -2 Anyone => later!(auth),
        "[username] password", "Authenticates with a username and password, or with just an API key or token.";
    "select" 2 User => Now(select), "index", "Selects the database for this connection.";
    "quit" -1 Anyone => Quit, "", "Disconnects after sending the reply.";
    "reset" 1 Anyone => Reset, "", "Restores the initial state of this connection.";
    "multi" 1 User => Multi, "", "Begins a transaction: later commands are queued until EXEC.";
    "exec" 1 User => Exec, "", "Runs the queued commands atomically, unless a watched key has changed.";
    "discard" 1 User => Discard, "", "Drops the queued commands and stops watching all keys.";
    "unwatch" 1 User => Unwatch, "", "Stops watching all keys.";
}

const WRONG_PASSWORD: Failure = error("WRONGPASS invalid username-password pair or user is disabled.");
const NO_PASSWORD: Failure = error(
    "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?",
);
const NO_LOGIN: Failure = error(
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
);

pub(super) fn ping(session: &Session, args: Args<'_>) -> Result<Reply> {
    match (args.rest(), session.client.settings().only_listens()) {
        ([_, _, ..], _) => Err(wrong_number("ping").into()),
        (message, true) => Ok(Reply::array(["pong".into(), message.first().cloned().unwrap_or_default()])),
        ([message], false) => Ok(message.clone().into()),
        ([], false) => Ok(Reply::Status("PONG".into())),
    }
}

pub(super) fn time(_: &Session, _: Args<'_>) -> Result<Reply> {
    let now = unix_time();
    Ok(Reply::array([now.as_secs().to_string(), now.subsec_micros().to_string()]))
}

async fn hello(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let protocol = match args.take().ok().map(|version| integer(version)) {
        None => session.client.settings().protocol,
        Some(Some(2)) => Protocol::Resp2,
        Some(Some(3)) => Protocol::Resp3,
        Some(Some(_)) => return Err(error("NOPROTO unsupported protocol version")),
        Some(None) => return Err(error("ERR Protocol version is not an integer or out of range")),
    };
    let mut login = None;
    let mut name = None;
    while let [option, rest @ ..] = args.rest() {
        if rest.len() >= 2 && args.keyword("AUTH") {
            login = Some((args.take()?, args.take()?));
        } else if !rest.is_empty() && args.keyword("SETNAME") {
            name = Some(clients::label("Client names", args.take()?)?);
        } else {
            return Err(format!("ERR Syntax error in HELLO option '{}'", quoted(option)).into());
        }
    }
    if let Some((user, secret)) = login {
        log_in(session, user, secret).await?;
    }
    session.client.caller().identity().map_err(|failed| {
        if matches!(failed, ServiceError::Unauthenticated { .. }) { NO_LOGIN } else { refusal(&failed) }
    })?;
    let mut state = session.client.state.lock();
    state.settings.protocol = protocol;
    name.into_iter().for_each(|name| state.name = name);
    Ok(Reply::record([
        ("server", "redis".into()),
        ("version", session.shared.node.redis_version().to_string().into()),
        ("proto", Reply::Integer(if protocol == Protocol::Resp3 { 3 } else { 2 })),
        ("id", session.client.id.into()),
        ("mode", mode(session).into()),
        ("role", "master".into()),
        ("modules", Reply::Array(Vec::new())),
    ]))
}

pub(super) fn mode(session: &Session) -> &'static str {
    if session.client.port == Port::Cluster { "cluster" } else { "standalone" }
}

async fn auth(session: &Session, args: Args<'_>) -> Result<Reply> {
    match args.rest() {
        [_] if !session.shared.node.node_info().is_secure => return Err(NO_PASSWORD),
        [secret] => log_in(session, &"default".into(), secret).await?,
        [user, secret] => log_in(session, user, secret).await?,
        _ => return Err(crate::failure::SYNTAX),
    }
    Ok(Reply::OK)
}

async fn log_in(session: &Session, user: &Bytes, secret: &Bytes) -> Result<()> {
    let (Ok(user), Ok(secret)) = (str::from_utf8(user), str::from_utf8(secret)) else {
        let database = session.client.settings().database;
        session.client.initial_caller.audit_denial(database, "Login", "the user or the password is not UTF-8");
        return Err(WRONG_PASSWORD);
    };
    // In an insecure cluster, the user `default` accepts any password.
    if user == "default" && !session.shared.node.node_info().is_secure {
        return Ok(());
    }
    let caller = session.client.initial_caller.log_in(user, secret).await.map_err(|failed| {
        if matches!(failed, ServiceError::Unauthenticated { .. }) { WRONG_PASSWORD } else { refusal(&failed) }
    })?;
    session.client.state.lock().caller = caller;
    Ok(())
}

fn select(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let number = args.integer()?;
    if number != 0 && session.client.port == Port::Cluster {
        return Err(error("ERR SELECT is not allowed in cluster mode"));
    }
    let database = u32::try_from(number).ok().filter(|database| *database < DATABASES);
    session.client.state.lock().settings.database = database.ok_or(error("ERR DB index is out of range"))?;
    Ok(Reply::OK)
}

pub(crate) fn reset(Session { shared, client }: &Session) -> Reply {
    shared.stop_pushes(client);
    let mut state = client.state.lock();
    (state.settings, state.caller, state.name) = (Settings::default(), client.initial_caller.clone(), String::new());
    Reply::Status("RESET".into())
}
