//! ACL USERS and ACL LIST, which show the cluster's users in the notation of Redis. Credentials are never shown.

use kv_resp::Reply;
use kv_values::args::Args;

use super::Handler::Now;
use super::commands;
use crate::failure::Result;
use crate::node::UserPermissions;
use crate::session::Session;

commands! { "server":
    "acl|users" 2 User => Now(names), "", "Lists the names of the users. Needs the manage permission.";
    "acl|list" 2 User => Now(list),
        "", "Lists the users with their permissions in the selected database. Needs the manage permission.";
}

/// Returns the users, or `None` if the cluster requires no authentication.
fn users(Session { shared, client }: &Session) -> Result<Option<Vec<UserPermissions>>> {
    let is_secure = shared.node.node_info().is_secure;
    Ok(is_secure.then(|| client.caller().users(client.settings().database)).transpose()?)
}

fn names(session: &Session, _: Args<'_>) -> Result<Reply> {
    let Some(users) = users(session)? else { return Ok(Reply::array(["default"])) };
    Ok(Reply::array(users.into_iter().map(|user| user.name)))
}

fn list(session: &Session, _: Args<'_>) -> Result<Reply> {
    let Some(users) = users(session)? else { return Ok(Reply::array(["user default on nopass ~* &* +@all"])) };
    Ok(Reply::array(users.iter().map(rules)))
}

fn rules(UserPermissions { name, read, write, is_admin }: &UserPermissions) -> String {
    let mut rules = vec![format!("user {name} on")];
    for prefix in read.union(write) {
        let access = match (read.contains(prefix), write.contains(prefix)) {
            (true, true) => "",
            (true, false) => "%R",
            (false, _) => "%W",
        };
        rules.push(format!("{access}~{}*", prefix.iter().copied().map(escaped).collect::<String>()));
    }
    rules.push(if read.is_empty() && write.is_empty() { "resetchannels" } else { "&*" }.to_owned());
    rules.push(if *is_admin { "+@all" } else { "+@all -@admin" }.to_owned());
    rules.join(" ")
}

/// Escapes a byte of a prefix for a glob pattern that has no spaces.
fn escaped(byte: u8) -> String {
    match byte {
        b'*' | b'?' | b'[' | b']' | b'\\' => format!("\\{}", char::from(byte)),
        _ if byte.is_ascii_graphic() => char::from(byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    }
}
