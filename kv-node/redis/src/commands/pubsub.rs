//! The pub/sub commands: subscribing, publishing, and listing subscriptions.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::BoxFuture;
use kv_proto::pb::redis::v1::{Job, Publication};
use kv_resp::Reply;
use kv_values::args::Args;

use super::Handler::Now;
use super::{commands, help, later, sentinel};
use crate::channels::{glob, is_sentinel_channel, may_listen, notified_database};
use crate::client::{Port, SubscriptionKind, reads_all};
use crate::failure::{Failure, Result, error};
use crate::relay::{RELAY_BYTES_MAX, weight};
use crate::session::Session;

commands! { "pubsub":
    "subscribe" -2 User => Now(subscribe), "channel [channel ...]", "Subscribes to channels.";
    "psubscribe" -2 User => Now(subscribe),
        "pattern [pattern ...]", "Subscribes to all channels that match the patterns.";
    "ssubscribe" -2 User => Now(subscribe), "shardchannel [shardchannel ...]", "Subscribes to shard channels.";
    "unsubscribe" -1 User => Now(unsubscribe),
        "[channel [channel ...]]", "Unsubscribes from the given channels, or from all.";
    "punsubscribe" -1 User => Now(unsubscribe),
        "[pattern [pattern ...]]", "Unsubscribes from the given patterns, or from all.";
    "sunsubscribe" -1 User => Now(unsubscribe),
        "[shardchannel [shardchannel ...]]", "Unsubscribes from the given shard channels, or from all.";
    "pubsub|channels" -2 User => later!(channels), "[pattern]", "Lists the channels that have subscribers.";
    "pubsub|shardchannels" -2 User => later!(channels),
        "[pattern]", "Lists the shard channels that have subscribers.";
    "pubsub|numsub" -2 User => later!(subscribers),
        "[channel [channel ...]]", "Counts the subscribers of channels.";
    "pubsub|shardnumsub" -2 User => later!(subscribers),
        "[shardchannel [shardchannel ...]]", "Counts the subscribers of shard channels.";
    "pubsub|numpat" 2 User => later!(patterns), "", "Counts the patterns that have subscribers.";
    "pubsub|help" 2 User => Now(help), "", "Lists the subcommands of PUBSUB.";
}

fn kind(args: &Args<'_>) -> SubscriptionKind {
    match args.name() {
        "psubscribe" | "punsubscribe" | "pubsub|numpat" => SubscriptionKind::Pattern,
        "ssubscribe" | "sunsubscribe" | "spublish" | "pubsub|shardchannels" | "pubsub|shardnumsub" => {
            SubscriptionKind::Shard
        }
        _ => SubscriptionKind::Channel,
    }
}

fn subscribe(Session { shared, client }: &Session, args: Args<'_>) -> Result<Reply> {
    let kind = kind(&args);
    // Sentinel connections never select a database, and the events reveal no more than the SENTINEL commands.
    if kind != SubscriptionKind::Channel || !args.rest().iter().all(|name| is_sentinel_channel(name)) {
        may_listen(&client.state.lock())?;
    }
    shared.channels.subscribe(client, kind, args.name(), args.rest())?;
    sentinel::monitor_if_needed(shared, kind, args.rest());
    Err(Failure::Silent)
}

fn unsubscribe(Session { shared, client }: &Session, args: Args<'_>) -> Result<Reply> {
    shared.channels.unsubscribe(client, kind(&args), Some(args.name()), args.rest());
    Err(Failure::Silent)
}

/// Returns the message of PUBLISH or SPUBLISH.
pub(crate) fn publication(mut args: Args<'_>) -> Result<Publication> {
    let channel = args.take()?.clone();
    let payload = args.take()?.clone();
    let message = Publication { channel, payload, is_sharded: kind(&args) == SubscriptionKind::Shard, keyspace_id: 0 };
    if weight(&message) > RELAY_BYTES_MAX {
        return Err(error("ERR string exceeds maximum allowed size (4 MiB for a message with its channel)"));
    }
    Ok(message)
}

/// Publishes the message of an admitted command immediately, and returns a future of the number of receivers.
pub(crate) fn publish(
    session: &Session,
    admitted: &Job,
    message: &Publication,
) -> Result<BoxFuture<'static, Result<Reply>>> {
    if admitted.rights.as_ref().is_some_and(|permissions| permissions.write.is_empty()) {
        return Err(error("NOPERM this user has no permissions to publish"));
    }
    let sum = session.publish_counted(message)?;
    Ok(Box::pin(async { Ok(sum.await.unwrap_or(0).into()) }))
}

/// Counts the subscribers of each name on all nodes. Keyspace notification channels reveal key names, so they are
/// included only for users who may read the whole database.
///
/// The cluster port counts only this node, because cluster clients ask every node and add up the replies.
async fn gather(session: &Session, kind: SubscriptionKind) -> Result<BTreeMap<Bytes, u64>> {
    may_listen(&session.client.state.lock())?;
    let others =
        if session.client.port == Port::Cluster { Vec::new() } else { session.shared.relay.ask_all(true).await };
    let others = others.into_iter().flat_map(|response| response.subscriptions);
    let mut sums = BTreeMap::<Bytes, u64>::new();
    let caller = session.client.caller();
    for one in others.chain(session.shared.channels.subscriptions()) {
        if (one.is_pattern, one.is_sharded) == (kind == SubscriptionKind::Pattern, kind == SubscriptionKind::Shard)
            && notified_database(&one.name).is_none_or(|database| reads_all(&*caller, database))
        {
            let sum = sums.entry(one.name).or_default();
            *sum = sum.saturating_add(one.subscribers);
        }
    }
    Ok(sums)
}

async fn channels(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let glob = glob(args.take().map_or(b"*", |pattern| pattern))?;
    args.end()?;
    Ok(Reply::array(gather(session, kind(&args)).await?.into_keys().filter(|name| glob.matches(name))))
}

async fn subscribers(session: &Session, args: Args<'_>) -> Result<Reply> {
    let sums = gather(session, kind(&args)).await?;
    let pair = |name: &Bytes| [Reply::from(name.clone()), sums.get(name).copied().unwrap_or(0).into()];
    Ok(Reply::array(args.rest().iter().flat_map(pair)))
}

async fn patterns(session: &Session, args: Args<'_>) -> Result<Reply> {
    Ok(gather(session, kind(&args)).await?.len().into())
}
