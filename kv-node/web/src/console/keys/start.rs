//! Chooses the keyspace and the prefix of the Keys page where its URL names none, so that the page opens with keys.
//!
//! Invariants: only prefixes that the user may read are scanned, so the choice adds no denial to the audit log.

use std::time::Duration;

use bytes::Bytes;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::v1::ScanRequest;
use tokio::time::timeout;

use crate::console::context::PageContext;

/// The most keyspaces that are tried.
const KEYSPACES_MAX: usize = 8;
/// The page waits for the choice, so the choice must not wait for an election.
const CHOICE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the context with the chosen keyspace and prefix in its query.
pub(super) async fn choose(context: &PageContext) -> PageContext {
    let mut chosen = context.clone();
    if !context.has_query()
        && let Some(keyspace) = keyspace(context).await
    {
        chosen.set("keyspace", keyspace.as_bytes());
    }
    if context.bytes("prefix").is_none_or(<[u8]>::is_empty)
        && let Some(prefix) = first_readable_prefix(context, chosen.keyspace())
    {
        chosen.set("prefix", prefix);
    }
    chosen
}

pub(super) fn first_readable_prefix<'a>(context: &'a PageContext, keyspace: &str) -> Option<&'a Bytes> {
    context.grants_in(Verb::Read, keyspace).map(|grant| &grant.prefix).min()
}

/// Returns the first keyspace in which the user can read a key, or else the first that the user may read.
async fn keyspace(context: &PageContext) -> Option<&str> {
    let readable = context.keyspaces().filter_map(|name| Some((name, first_readable_prefix(context, name)?)));
    let readable: Vec<_> = readable.take(KEYSPACES_MAX).collect();
    let search = async {
        for (name, prefix) in readable.iter().filter(|_| readable.len() > 1) {
            if may_have_keys(context, name, prefix).await {
                return Some(*name);
            }
        }
        None
    };
    timeout(CHOICE_TIMEOUT, search).await.ok().flatten().or(readable.first().map(|(name, _)| *name))
}

/// Returns false only for an empty prefix, so that the page reports an error instead of hiding the keyspace.
async fn may_have_keys(context: &PageContext, keyspace: &str, prefix: &Bytes) -> bool {
    let mut scan = ScanRequest {
        prefix: prefix.clone(),
        page_size: 1,
        keys_only: true,
        user_keys_only: true,
        ..Default::default()
    };
    loop {
        match context.call.read(keyspace, |header| ScanRequest { header, ..scan.clone() }).await {
            Ok(page) if page.entries.is_empty() && page.cursor.is_empty() => return false,
            Ok(page) if page.entries.is_empty() => scan.cursor = page.cursor,
            Ok(_) | Err(_) => return true,
        }
    }
}
