//! `kvctl del --prefix`, `--start`, `--end` and `--all`: deletes a range of keys after confirmation.
//!
//! Invariants: an empty argument, as from an unset shell variable, never widens the range or selects the keyspace
//! `default`; an error or an interruption says how many keys were already deleted.
//!
//! Not here: deleting single keys (`put_get_del`).

use std::io::IsTerminal as _;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use kv_client::latest::as_maintenance;
use kv_client::latest::bulk::{ENTRY_COST_BYTES, Limiter};
use kv_client::{DeleteRangeError, Error, Outcome, RangeDeleted, Redis, RedisError, Reply, Scan, ServiceError};
use kv_proto::redis_rows::database;
use kv_proto::reserved_keys::is_reserved_prefix;
use kv_view::entries::redis_key_range;
use kv_view::human;
use kv_view::redis_commands::{self, DELETE_KEYS_MAX};
use serde_json::{Map, Value, json};

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};

const REPEAT: &str = "repeat the command to delete the remaining keys";

/// The options of `del` that select and confirm a range.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct RangeArgs {
    /// Delete the keys with this prefix, in --key-encoding
    #[arg(long, short, conflicts_with_all = ["start", "end", "all"])]
    prefix: Option<String>,
    /// Start of the range to delete, inclusive
    #[arg(long)]
    start: Option<String>,
    /// End of the range to delete, exclusive
    #[arg(long)]
    end: Option<String>,
    /// Delete every key of the keyspace
    #[arg(long, conflicts_with_all = ["start", "end"])]
    all: bool,
    /// Do not prompt for confirmation of a range
    #[arg(long, short)]
    yes: bool,
    /// Count the keys of the range instead of deleting them
    #[arg(long)]
    dry_run: bool,
}

/// The decoded bounds, which are all empty for `--all`.
struct RangeBounds {
    prefix: Bytes,
    start: Bytes,
    end: Bytes,
}

impl Context {
    /// Runs `del` for a range.
    pub(super) async fn del_range(&self, args: &RangeArgs) -> Result<Exit, Failure> {
        let bounds = self.range_bounds(args)?;
        let range = self.describe_bounds(&bounds);
        let doing = format!("delete the keys {range}");
        let preview =
            async || self.delete_within(&bounds, true, |_| {}).await.map_err(|failed| failed.error.read(&doing));
        let result = if args.dry_run {
            preview().await?
        } else {
            if !args.yes {
                // Without a terminal the confirmation fails, so counting would only delay the error.
                let found = if std::io::stdin().is_terminal() { preview().await?.deleted } else { 0 };
                self.confirm(&format!("Delete {} {range}? Type yes:", key_count(found))).await?;
            }
            let progress =
                |deleted| self.if_stopped(with_count(Failure::interrupted_write(&doing), deleted).or_advise(REPEAT));
            let deleted = self.writing(&doing, self.delete_within(&bounds, false, progress)).await;
            deleted.map_err(|failed| with_count(failed.error.write(&doing), failed.deleted))?
        };
        let version = (result.version.0 != 0).then(|| result.version.0.to_string());
        let mut json = json!({ "deleted": result.deleted, "atomic": result.atomic, "version": version });
        if let (true, Value::Object(fields)) = (args.dry_run, &mut json) {
            fields.insert("dry_run".into(), true.into());
        }
        let verb = if args.dry_run { "would be deleted" } else { "deleted" };
        let caveat = if result.atomic || result.deleted == 0 { "" } else { ", not atomically" };
        self.output.show(json, |_| format!("{} {verb}{caveat}", key_count(result.deleted)))?;
        if is_reserved_prefix(&bounds.prefix) && database(&self.global.keyspace).is_none() {
            self.output.note(
                "the keys of leases, locks, consumer groups and replication are kept: see `kvctl lease revoke` and \
                 `kvctl consumer delete`",
            );
        }
        Ok(Exit::Ok)
    }

    fn range_bounds(&self, args: &RangeArgs) -> Result<RangeBounds, Failure> {
        let bound = |option: &str, text: Option<&str>| match text.map(|text| self.key(text)).transpose()? {
            Some(key) if key.is_empty() => {
                Err(Failure::usage(format!("{option} is empty")).advise("to delete every key, use --all"))
            }
            key => Ok(key.unwrap_or_default()),
        };
        if self.global.keyspace.is_empty() {
            return Err(Failure::usage("--keyspace is empty").advise("name the keyspace, as in -k default"));
        }
        if !args.all && args.prefix.is_none() && args.start.is_none() && args.end.is_none() {
            return Err(Failure::usage("name the keys with --prefix, --start, --end or --all"));
        }
        let start = bound("--start", args.start.as_deref())?;
        let end = bound("--end", args.end.as_deref())?;
        if !end.is_empty() && end <= start {
            return Err(Failure::usage("--end must come after --start"));
        }
        Ok(RangeBounds { prefix: bound("--prefix", args.prefix.as_deref())?, start, end })
    }

    fn describe_bounds(&self, bounds: &RangeBounds) -> String {
        let parts = [("with prefix", &bounds.prefix), ("from", &bounds.start), ("before", &bounds.end)];
        let given = parts.into_iter().filter(|(_, key)| !key.is_empty());
        let mut words: Vec<_> = given.map(|(label, key)| format!("{label} {}", self.show_key(key))).collect();
        words.push(format!("in keyspace {}", self.global.keyspace));
        words.join(" ")
    }

    /// Calls `progress` with the number of deleted keys before each step.
    async fn delete_within(
        &self,
        bounds: &RangeBounds,
        dry_run: bool,
        progress: impl Fn(u64),
    ) -> Result<RangeDeleted, DeleteRangeError> {
        let RangeBounds { prefix, start, end } = bounds;
        let keyspace = self.here();
        progress(0);
        if let Some(database) = database(keyspace.name()) {
            let mut total = RangeDeleted::default();
            let Some(range) = redis_key_range(prefix, start, end) else { return Ok(total) };
            let scan = keyspace.scan().start(range.start()).end(range.end());
            let redis = self.client.redis(database);
            let done = delete_redis_keys(&redis, scan, self.global.timeout, dry_run, &mut total, progress).await;
            return done.map(|()| total).map_err(|error| DeleteRangeError::new(total.deleted, error));
        }
        let delete = if !prefix.is_empty() {
            keyspace.delete_prefix(prefix)
        } else if start.is_empty() && end.is_empty() {
            keyspace.delete_all()
        } else {
            keyspace.delete_range(start, end)
        };
        if dry_run {
            delete.dry_run().await
        } else {
            Limiter::new(self.global.timeout).delete_range(&delete, progress).await
        }
    }
}

/// Deletes whole Redis values page by page.
async fn delete_redis_keys(
    redis: &Redis,
    scan: Scan,
    timeout: Duration,
    dry_run: bool,
    total: &mut RangeDeleted,
    progress: impl Fn(u64),
) -> Result<(), Error> {
    if dry_run {
        total.deleted = scan.count().await?;
        return Ok(());
    }
    let scan = scan.keys_only();
    let reads = Limiter::new(timeout);
    let writes = Limiter::new(timeout);
    let mut cursor = None;
    loop {
        let keys_max = usize::from(DELETE_KEYS_MAX).min(writes.batch_bytes() / ENTRY_COST_BYTES);
        let (heads, next) = reads.read_page(&scan, keys_max, cursor).await?;
        if !heads.is_empty() {
            let bytes = heads.iter().map(|head| head.key.len() + ENTRY_COST_BYTES).sum();
            let delete = |timeout| {
                let command = redis_commands::delete(heads.iter().map(|head| &head.key));
                redis.clone().timeout(timeout).execute(command).map(deleted_count)
            };
            total.deleted += as_maintenance(writes.run(bytes, delete)).await?;
            progress(total.deleted);
        }
        cursor = next;
        if cursor.is_none() {
            return Ok(());
        }
    }
}

fn deleted_count(reply: Result<Reply, RedisError>) -> Result<u64, Error> {
    let (why, outcome) = match reply {
        Ok(Reply::Integer(count)) => return Ok(count.unsigned_abs()),
        Ok(_) => ("DEL returned no integer".to_owned(), Outcome::Unknown),
        Err(RedisError::Reply(why)) => (why, Outcome::NotApplied),
        Err(RedisError::Request(error)) => return Err(error),
    };
    Err(Error::Service { error: ServiceError::Refused { why, force: String::new() }, outcome, attempts: 1 })
}

fn key_count(count: u64) -> String {
    human::count(usize::try_from(count).unwrap_or(usize::MAX), "key")
}

/// Adds the number of keys that were deleted before the failure.
fn with_count(failure: Failure, deleted: u64) -> Failure {
    let details = Map::from_iter([("deleted".to_owned(), Value::from(deleted))]);
    let failure = failure.with_details(details);
    if deleted == 0 {
        return failure;
    }
    failure.advise(format!("at least {} already deleted: {REPEAT}", key_count(deleted)))
}
