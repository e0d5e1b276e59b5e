//! FUNCTION DELETE on the cluster port. Cluster clients send it to every primary and expect each to succeed, but all
//! nodes share one set of libraries, so only the first finds the library.
//!
//! Not here: the FUNCTION commands themselves (kv-values).

use kv_resp::Reply;
use kv_values::args::Args;
use kv_values::errors::NO_LIBRARY;

use crate::failure::Result;
use crate::session::Session;

pub(super) async fn delete(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let words = vec!["FUNCTION".into(), "DELETE".into(), args.take()?.clone()];
    let reply = session.ask(session.client.settings().database, words).await?.reply;
    Ok(if reply == Reply::error(NO_LIBRARY) { Reply::OK } else { reply })
}
