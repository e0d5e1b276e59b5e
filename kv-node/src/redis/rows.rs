//! The rows of a round: those of its shard straight from this node's replica, all others by requests. Reading blocks.

use std::cell::Cell;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use kv_raft::data_engine::ReadView;
use kv_raft::replica::Replica;
use kv_values::fault::{Fault, Result};
use kv_values::round::{Bundle, read_keys};
use kv_values::rows::{Among, Position, Row, Rows, head_key, is_script};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::calls::Database;

/// A shard that does not answer keeps the jobs of a lane waiting for so long in each attempt: an election fits into two.
const READ: Duration = Duration::from_secs(1);

/// Rows that are asked for at once before a round; more are read one by one.
const FETCHED_MAX: usize = 16_384;

/// The replica that a round reads.
#[derive(Clone)]
pub(super) struct Home {
    pub(super) replica: Arc<Replica>,
    /// As it was when the round began; reads find that state or a later one.
    pub(super) view: ReadView,
}

pub(super) struct Reader {
    database: Database,
    home: Option<Home>,
    fetched: HashMap<Bytes, Result<Option<Row>>>,
    has_left_home: Cell<bool>,
    runtime: Handle,
}

impl Reader {
    pub(super) fn new(database: Database, home: Option<Home>) -> Self {
        Self { database, home, fetched: HashMap::new(), has_left_home: Cell::new(false), runtime: Handle::current() }
    }

    /// Reads all keys of other shards together that these jobs name.
    pub(super) async fn fetch(&mut self, bundles: &[Arc<Bundle>]) {
        let whole = kv_proto::keys::keyspace_range(self.database.space.id);
        if self.home.as_ref().is_some_and(|home| home.view.range().covers(&whole)) {
            return;
        }
        let named = bundles.iter().flat_map(|bundle| &bundle.jobs).flat_map(read_keys).map(head_key);
        let keys: BTreeSet<_> = named.filter(|key| self.at_home(key).is_none()).take(FETCHED_MAX).collect();
        let rows = join_all(keys.iter().map(|key| self.ask(key))).await;
        self.fetched = keys.into_iter().zip(rows).collect();
    }

    /// Whether all that was read is of this node's replica.
    pub(super) fn stayed_home(&self) -> bool {
        !self.has_left_home.get()
    }

    fn at_home(&self, key: &Bytes) -> Option<(&ReadView, Bytes)> {
        let (Home { replica, view }, encoded) = (self.home.as_ref()?, self.database.space.encode(key));
        // Reading a script is no condition, so nothing would find out that a transaction which was answered has yet to write it here.
        let is_settled = || replica.is_unlocked() && replica.last_commit() == view.last_commit();
        let may_read = !is_script(key) || is_settled();
        (may_read && view.range().contains(&encoded)).then_some((view, encoded))
    }

    fn briefly(&self) -> Database {
        Database { until: Instant::now() + READ, ..self.database.clone() }
    }

    fn ask(&self, key: &Bytes) -> impl Future<Output = Result<Option<Row>>> + use<> {
        let (database, key) = (self.briefly(), key.clone());
        async move {
            if database.conflicts > 1 {
                // A key is held from its first reading on, and a write that was on its way by then has to land.
                let _ = database.get(&key).await;
                sleep(Duration::from_millis(database.conflicts.min(10).into())).await;
            }
            database.get(&key).await.map_err(|_| Fault::Unreadable)
        }
    }
}

impl Rows for Reader {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        if let Some((view, encoded)) = self.at_home(key) {
            if self.database.conflicts > 1 {
                self.database.server.shared().reservations.hold(&encoded, self.database.owner);
            }
            let found = view.get(&encoded).map_err(|_| Fault::Unreadable)?;
            let expires = found.as_ref().and_then(|found| found.ends.at()).map(|at| at.millis());
            return Ok(found.map(|found| Row { value: found.value, version: found.commit.0, expires }));
        }
        self.has_left_home.set(true);
        self.fetched.get(key).cloned().unwrap_or_else(|| self.runtime.block_on(self.ask(key)))
    }

    fn keys(&self, among: &Among, from: Option<&Position>, most: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        self.runtime.block_on(self.briefly().scan(among, from, most)).map_err(|_| Fault::Unreadable)
    }
}
