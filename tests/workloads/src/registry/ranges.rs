//! Range deletions, counts, reverse scans and watches from a version.
//!
//! Invariants: a range is abandoned after a failed call, because that call may still take effect.
//!
//! Not here: the rules of a round (`kv_checkers::objects::range`).

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures::TryStreamExt as _;
use kv_checkers::history::Change;
use kv_checkers::objects::range::{self, Batch, Deletion, Round};
use kv_client::{BatchResult, Keyspace, Timestamp, WatchStream};
use kv_proto::levels::RANGE_CALLS;
use rand::RngExt as _;
use tokio::time::sleep;

use crate::calls::{change, text};
use crate::client::PAGE_SIZE;
use crate::context::{Context, Judgement, tolerate};

/// The keys of a round's first write.
const KEYS: usize = 8;
/// From the start of the deletion to the concurrent write.
const WRITE_DELAY_MS: std::ops::Range<u64> = 0..30;
/// Outlasts most faults, so that retried deletions are judged.
pub(super) const DELETE_TIMEOUT: Duration = Duration::from_secs(10);

/// The calls of a round on one keyspace. kv-client implements them here, and the clients' drivers in kv-tests.
pub trait RangeClient: Sync {
    /// A running watch.
    type Watch: Send;

    /// Whether the keyspace is a range keyspace, which supports reverse scans.
    fn is_ordered(&self) -> bool;

    /// Suggests a key as the next split point.
    fn offer_split_key(&self, key: &str);

    /// Writes the keys in one batch.
    fn write(&self, keys: Vec<String>) -> impl Future<Output = Result<Batch>> + Send;

    /// Counts the keys with a prefix.
    fn count(&self, prefix: &str) -> impl Future<Output = Result<usize>> + Send;

    /// Lists the keys with a prefix.
    fn list(&self, prefix: &str, is_reverse: bool) -> impl Future<Output = Result<Vec<String>>> + Send;

    /// Deletes the keys with a prefix.
    fn delete(&self, prefix: &str) -> impl Future<Output = Result<Deletion>> + Send;

    /// Starts a watch of the changes after a version.
    fn watch(&self, prefix: &str, after_version: u64) -> impl Future<Output = Result<Self::Watch>> + Send;

    /// Returns the changes of the next commit, or `None` if it does not arrive in time.
    fn next_commit(&self, watch: &mut Self::Watch) -> impl Future<Output = Result<Option<Vec<Change>>>> + Send;

    /// Ends a watch.
    fn stop(&self, watch: Self::Watch) -> impl Future<Output = Result<()>> + Send;
}

pub(super) async fn run(context: Context) -> Result<Judgement> {
    let client = Client { keyspace: context.range_keyspace()?, context: context.clone() };
    context.await_level(RANGE_CALLS).await;
    let mut rng = context.rng(0);
    let mut judgement = Judgement::default();
    let mut abandoned = 0;
    while judgement.violations.is_empty() && context.pace(&mut rng).await {
        let write_delay = Duration::from_millis(rng.random_range(WRITE_DELAY_MS));
        match round(&client, &format!("ranges/{abandoned}/"), KEYS, write_delay).await {
            Ok(round) => {
                // A deletion in several steps may miscount during a split or merge, which can happen at any time here.
                let is_exact = round.deletion.atomic && round.cleanup.atomic;
                let broken = range::judge(&round).into_iter().filter(|rule| is_exact || !rule.ends_with("miscounted"));
                judgement.violations.extend(broken.map(|rule| format!("{rule}: {round:?}")));
                judgement.operations += calls_of(&round);
            }
            Err(error) => {
                tolerate(error.downcast()?)?;
                abandoned += 1;
            }
        }
    }
    Ok(judgement)
}

/// Runs a round on an empty range. It first writes `keys` keys, and two more `write_delay` after the deletion starts.
pub async fn round(client: &impl RangeClient, prefix: &str, keys: usize, write_delay: Duration) -> Result<Round> {
    let key = |number: usize| format!("{prefix}{number:02}");
    let initial = client.write((1..=keys).map(key).collect()).await?;
    if client.is_ordered() {
        client.offer_split_key(&key(keys / 2));
    }
    let count = client.count(prefix).await?;
    let reversed = if client.is_ordered() { Some(client.list(prefix, true).await?) } else { None };
    let concurrent = async {
        sleep(write_delay).await;
        client.write(vec![key(0), key(keys + 1)]).await
    };
    let (concurrent, deletion) = tokio::try_join!(concurrent, client.delete(prefix))?;
    let survivors = client.list(prefix, false).await?;
    let mut watch = client.watch(prefix, initial.version).await?;
    let cleanup = client.delete(prefix).await?;
    let mut round = Round { initial, count, reversed, concurrent, deletion, survivors, cleanup, events: Vec::new() };
    while round.events.len() < round.changes() {
        let commit = client.next_commit(&mut watch).await.with_context(|| format!("the watch of {round:?}"))?;
        // The checker reports the missing events.
        let Some(changes) = commit else { break };
        round.events.extend(changes);
    }
    client.stop(watch).await?;
    Ok(round)
}

/// The number of calls in a round: two writes, a count, two deletions, a scan, a watch, and perhaps a reverse scan.
#[must_use]
pub fn calls_of(round: &Round) -> usize {
    7 + usize::from(round.reversed.is_some())
}

/// kv-client on the range keyspace.
struct Client {
    context: Context,
    keyspace: Keyspace,
}

impl RangeClient for Client {
    type Watch = WatchStream;

    fn is_ordered(&self) -> bool {
        true
    }

    fn offer_split_key(&self, key: &str) {
        self.context.offer_split_key(&self.keyspace, key);
    }

    async fn write(&self, keys: Vec<String>) -> Result<Batch> {
        let batch = keys.iter().fold(self.keyspace.batch(), |batch, key| batch.put(key, "0"));
        match batch.await? {
            BatchResult::Applied { version, .. } => Ok(Batch { keys, version: version.0 }),
            BatchResult::Refused { .. } => bail!("a batch without conditions was refused"),
        }
    }

    async fn count(&self, prefix: &str) -> Result<usize> {
        Ok(self.keyspace.scan().prefix(prefix).page_size(PAGE_SIZE).count().await?.try_into()?)
    }

    async fn list(&self, prefix: &str, is_reverse: bool) -> Result<Vec<String>> {
        let scan = self.keyspace.scan().prefix(prefix).page_size(PAGE_SIZE);
        let scan = if is_reverse { scan.reverse() } else { scan };
        Ok(scan.stream().map_ok(|entry| text(&entry.key)).try_collect().await?)
    }

    async fn delete(&self, prefix: &str) -> Result<Deletion> {
        let done = self.keyspace.delete_prefix(prefix).timeout(DELETE_TIMEOUT).await.map_err(kv_client::Error::from)?;
        Ok(Deletion { deleted: done.deleted.try_into()?, atomic: done.atomic, version: done.version.0 })
    }

    async fn watch(&self, prefix: &str, after_version: u64) -> Result<WatchStream> {
        Ok(self.keyspace.watch().prefix(prefix).after_version(Timestamp(after_version)).await?)
    }

    async fn next_commit(&self, watch: &mut WatchStream) -> Result<Option<Vec<Change>>> {
        let commit = self.context.eventually(watch.try_next()).await.transpose()?.flatten();
        Ok(commit.map(|commit| commit.events.into_iter().map(change).collect()))
    }

    async fn stop(&self, _watch: WatchStream) -> Result<()> {
        Ok(())
    }
}
