//! The CLIENT commands, which inspect and manage this node's Redis connections.

use std::sync::Arc;

use kv_resp::{Protocol, Reply};
use kv_values::args::{Args, quoted, short_text};

use super::Handler::Now;
use super::client_filter::{ClientFilter, Purpose};
use super::{commands, help};
use crate::client::{ByKind, Client, ReplyMode};
use crate::failure::{Failure, Result, SYNTAX, error};
use crate::session::Session;

commands! { "connection":
    "client|id" 2 User => Now(|session, _| Ok(session.client.id.into())),
        "", "Returns the ID of this connection.";
    "client|setname" 3 User => Now(set_name), "connection-name", "Sets the name of this connection.";
    "client|getname" 2 User => Now(get_name), "", "Returns the name of this connection.";
    "client|setinfo" 4 User => Now(set_info),
        "<LIB-NAME libname|LIB-VER libver>", "Records the name or version of the client library.";
    "client|capa" -3 User => Now(set_capabilities),
        "capability [capability ...]", "Records that the client follows redirects. Other capabilities are ignored.";
    "client|info" 2 User => Now(|session, _| Ok(Reply::Text(describe(&session.client)))),
        "", "Describes this connection.";
    "client|list" -2 User => Now(|session, args| session.shared.scanning_clients(|| list(session, args))),
        "[ID client-id [client-id ...]] [TYPE <NORMAL|PUBSUB>] [USER username] [ADDR address] [LADDR address] [IP ip] [NAME name] [LIB-NAME libname] [LIB-VER libver] [DB db] [FLAGS flags] [CAPA capa] [MAXAGE seconds] [IDLE seconds] [SKIPME <YES|NO>]",
        "Lists this node's connections. The prefix NOT- negates a filter from ID to CAPA. Without the observe permission, lists only the user's own.";
    "client|kill" -3 User => Now(|session, args| session.shared.scanning_clients(|| kill(session, args))),
        "[ID client-id [client-id ...]] [TYPE <NORMAL|PUBSUB>] [USER username] [ADDR address] [LADDR address] [IP ip] [NAME name] [LIB-NAME libname] [LIB-VER libver] [DB db] [FLAGS flags] [CAPA capa] [MAXAGE seconds] [IDLE seconds] [SKIPME <YES|NO>]",
        "Closes connections to this node, with the filters of CLIENT LIST. Without the operate permission, closes only the user's own.";
    "client|unblock" -3 User => Now(unblock),
        "client-id [TIMEOUT|ERROR]", "Interrupts a blocking command of another connection to this node.";
    "client|reply" 3 User => Now(reply), "<ON|OFF|SKIP>", "Turns replies on or off, or skips the next one.";
    "client|no-evict" 3 User => Now(switch), "<ON|OFF>", "Has no effect: connections are never evicted.";
    "client|no-touch" 3 User => Now(switch), "<ON|OFF>", "Has no effect: key access times are not recorded.";
    "client|help" 2 User => Now(help), "", "Lists the subcommands of CLIENT.";
}

const LABEL_BYTES_MAX: usize = 1024;

/// Validates a name that will appear in a line of CLIENT LIST.
pub(super) fn label(what: &str, text: &[u8]) -> Result<String> {
    if !text.iter().all(u8::is_ascii_graphic) {
        return Err(format!("ERR {what} cannot contain spaces, newlines or special characters.").into());
    }
    if text.len() > LABEL_BYTES_MAX {
        return Err(format!("ERR {what} cannot be longer than {LABEL_BYTES_MAX} bytes.").into());
    }
    Ok(String::from_utf8_lossy(text).into_owned())
}

fn set_name(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    session.client.state.lock().name = label("Client names", args.take()?)?;
    Ok(Reply::OK)
}

fn get_name(session: &Session, _: Args<'_>) -> Result<Reply> {
    Ok(Some(session.client.state.lock().name.clone()).filter(|name| !name.is_empty()).into())
}

fn set_info(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let option = short_text(args.take()?);
    let mut state = session.client.state.lock();
    let field = match option.to_lowercase().as_str() {
        "lib-name" => &mut state.library,
        "lib-ver" => &mut state.library_version,
        _ => return Err(format!("ERR Unrecognized option '{}'", quoted(option.as_bytes())).into()),
    };
    *field = label(&option, args.take()?)?;
    Ok(Reply::OK)
}

fn set_capabilities(session: &Session, args: Args<'_>) -> Result<Reply> {
    let follows_redirects = args.rest().iter().any(|name| name.eq_ignore_ascii_case(b"REDIRECT"));
    session.client.state.lock().follows_redirects |= follows_redirects;
    Ok(Reply::OK)
}

/// Percent-encodes spaces and control characters, which a token's subject may have: they separate the fields and lines
/// of CLIENT LIST.
fn escape_field(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character == ' ' || character.is_control() {
            escaped.extend(character.to_string().bytes().map(|byte| format!("%{byte:02X}")));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

fn describe(client: &Client) -> String {
    let user = escape_field(&client.user().unwrap_or_default());
    let state = client.state.lock();
    let settings = state.settings;
    let ByKind { channels, patterns, shards } = &state.subscriptions;
    let fields: [(&str, &dyn ToString); 19] = [
        ("id", &client.id),
        ("addr", &client.address),
        ("laddr", &client.local),
        ("name", &state.name),
        ("age", &client.since.elapsed().as_secs()),
        ("idle", &state.last.1.elapsed().as_secs()),
        ("flags", &state.flags()),
        ("capa", &state.capabilities()),
        ("db", &settings.database),
        ("sub", &channels.len()),
        ("psub", &patterns.len()),
        ("ssub", &shards.len()),
        ("multi", &state.queued.map_or(-1, |count| count as i64)),
        ("cmd", &state.last.0),
        ("user", &user),
        ("redir", &settings.redirect()),
        ("resp", &if settings.protocol == Protocol::Resp3 { 3 } else { 2 }),
        ("lib-name", &state.library),
        ("lib-ver", &state.library_version),
    ];
    fields.map(|(name, value)| format!("{name}={}", value.to_string())).join(" ") + "\n"
}

/// Returns all clients if `may` is true, and otherwise only those of the caller's user.
fn reachable(session: &Session, may: bool) -> Vec<Arc<Client>> {
    let user_id = |client: &Client| client.caller().identity().ok().map(|identity| identity.user_id);
    let mut clients = session.shared.clients();
    let own = user_id(&session.client);
    clients.retain(|client| may || user_id(client) == own);
    clients
}

fn list(session: &Session, args: Args<'_>) -> Result<Reply> {
    let filter = ClientFilter::parse(args, Purpose::List)?;
    let mut clients = reachable(session, session.identity()?.may_observe);
    clients.retain(|client| filter.matches(client, &session.client));
    Ok(Reply::Text(clients.iter().map(|client| describe(client)).collect()))
}

fn kill(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let is_by_address = args.rest().len() == 1;
    let filter =
        if is_by_address { ClientFilter::of_address(args.take()?) } else { ClientFilter::parse(args, Purpose::Kill)? };
    let mut clients = reachable(session, session.identity()?.may_operate);
    clients.retain(|client| filter.matches(client, &session.client));
    for client in &clients {
        if client.id == session.client.id { client.state.lock().settings.is_quitting = true } else { client.kill() }
    }
    match (is_by_address, clients.len()) {
        (true, 0) => Err(error("ERR No such client")),
        (true, _) => Ok(Reply::OK),
        (false, count) => Ok(count.into()),
    }
}

/// Consumes one of two keywords, and returns whether it was the second.
pub(super) fn choice(args: &mut Args<'_>, [no, yes]: [&str; 2]) -> Option<bool> {
    if args.keyword(no) { Some(false) } else { args.keyword(yes).then_some(true) }
}

fn unblock(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let id = args.integer()?;
    let is_error = if args.is_empty() { Some(false) } else { choice(&mut args, ["TIMEOUT", "ERROR"]) };
    let is_error = is_error.ok_or(error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"))?;
    args.end()?;
    let may_operate = session.identity()?.may_operate;
    let client = session.shared.client(id).filter(|client| may_operate || client.has_user_of(&session.client));
    let unblock = client.and_then(|client| client.state.lock().unblock.take());
    let failure = is_error.then_some(error("UNBLOCKED client unblocked via CLIENT UNBLOCK"));
    Ok(unblock.is_some_and(|unblock| unblock.send(failure).is_ok()).into())
}

fn reply(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let replies = &mut session.client.state.lock().settings.replies;
    *replies = match choice(&mut args, ["OFF", "ON"]) {
        Some(true) => ReplyMode::On,
        Some(false) => ReplyMode::Off,
        None if !args.keyword("SKIP") => return Err(SYNTAX),
        None if *replies == ReplyMode::Off => ReplyMode::Off,
        None => ReplyMode::Skip,
    };
    if *replies == ReplyMode::On { Ok(Reply::OK) } else { Err(Failure::Silent) }
}

fn switch(_: &Session, mut args: Args<'_>) -> Result<Reply> {
    choice(&mut args, ["OFF", "ON"]).map(|_| Reply::OK).ok_or(SYNTAX)
}
