//! The view of a Redis database during one execution round: the stored rows, overlaid with the buffered writes of
//! earlier commands.
//!
//! Invariants:
//! - A key is read at most once per round, and the version read becomes a condition of the commit.
//! - Permissions are checked for every key accessed, whether or not the command declared it.
//! - A command that fails has either changed nothing or aborts its job.
//!
//! Not here: the commands (`commands`); discarding the writes of an aborted job (`round`).

mod effects;
mod flush;
mod field_expiry;
mod functions;
mod lookups;
mod reuse;
mod scan;
mod script_clock;
mod scripts;
mod strings;
mod undeclared;
mod watch;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use kv_proto::ids::LeaseId;
use kv_proto::limits::{EXPIRES_MS_MAX, KEY_BYTES_MAX};
use kv_proto::pb::redis::v1::Rights;
use kv_proto::pb::v1::UserRange;

pub use self::effects::Effects;
pub(crate) use self::functions::{FunctionEntry, LibraryEntry};
use self::lookups::Access;
pub use self::lookups::Lookups;
#[cfg(test)]
pub(crate) use self::script_clock::REAL_BASE_TIMEOUT;
pub(crate) use self::script_clock::ScriptClock;
pub use self::undeclared::KeyAuditor;
use crate::args::quoted;
use crate::errors::{CommandError, Result, WRONG_TYPE, damaged, needs_upgrade, too_many_keys};
use crate::limits::{KEYS_ACCESSED_MAX, KEYS_CHANGED_MAX};
use crate::rows::{Edit, Rows, Sort, head_key};
use crate::value::pages::{Mismatch, RowSource};
use crate::value::{Collection, Kind, Value};
use crate::version::RedisVersion;

/// The parameters of an execution round.
#[derive(Clone, Debug, Default)]
pub struct Context {
    /// The database number, as in SELECT.
    pub database: u32,
    /// The id of the database's keyspace, which notifications carry.
    pub keyspace_id: u32,
    /// Unix time in milliseconds. All commands of the round see the same time.
    pub now: u64,
    /// The value of `notify-keyspace-events`.
    pub notifications: String,
    /// Retries are exhausted: a job whose rows are unreadable or do not match their head fails without failing the
    /// round.
    pub is_last_try: bool,
    /// If set, every job that tries to write fails with this error. Used after a write batch was refused permanently.
    pub refusal: Option<String>,
    /// Exempts the commands that need no storage, such as `DEL` and `LPOP`, from `refusal`.
    pub allows_removal: bool,
    /// The database's tenant has used up its space quota. The receiving node refuses the commands that need storage,
    /// but cannot know those of a script.
    pub is_tenant_full: bool,
    /// Only this many jobs are evaluated, and at least one.
    pub jobs_max: Option<usize>,
    /// A job that flushes the database gets a round of its own, so that other jobs do not share its conflicts.
    pub isolates_flush: bool,
    /// A job that flushes the database fails, because it has conflicted for so long that other jobs would time out.
    pub refuses_flush: bool,
    /// How far the timestamps of the shard are ahead of the clocks after a clock error, or 0.
    pub clock_excess_ms: u64,
    /// The cluster is below feature level [`kv_proto::levels::LARGE_REDIS`].
    pub uses_old_formats: bool,
    /// The cluster is below feature level [`kv_proto::levels::REDIS_FENCES`].
    pub lacks_fences: bool,
    /// The number of bytes that encryption adds to each row of this database.
    pub encryption_bytes: usize,
    /// How long responses are stored for retries. `None` stands for [`crate::round::REPLY_RETENTION_MS`].
    pub reply_retention_ms: Option<u64>,
    /// The version that scripts see.
    pub redis_version: RedisVersion,
    /// Receives the undeclared keys of audited jobs.
    pub auditor: Option<Arc<dyn KeyAuditor>>,
}

/// How a write affects a key's TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// Keeps the current TTL.
    Keep,
    /// Removes the TTL.
    Never,
    /// Expires the key at this Unix time in milliseconds.
    At(u64),
}

/// The state of one key during a round.
#[derive(Default)]
struct KeyState {
    /// The version that was read: 0 if the key did not exist, `None` after a blind write.
    read: Option<u64>,
    value: Option<Value>,
    expires: Option<u64>,
    is_changed: bool,
    /// The key is listed in `Db::lent`.
    is_lent: bool,
    /// The running command created the collection.
    is_new: bool,
    /// The value was renamed, so its owner row must be updated.
    is_renamed: bool,
    /// The row holds a hash whose fields have all expired, because another API extended the row's expiry.
    outlived_fields: bool,
    access: Access,
}

/// A transactional view of a Redis database, which records reads and buffers writes.
pub struct Db {
    context: Context,
    source: Rc<RowSource>,
    heads: Vec<(Bytes, KeyState)>,
    head_indexes: HashMap<Bytes, usize, foldhash::fast::RandomState>,
    /// The number of `heads` that are changed.
    changed_keys: usize,
    /// Collections that the running command may have changed.
    lent: Vec<usize>,
    /// Buffered writes to rows other than heads and pages.
    edits: Vec<Edit>,
    /// The versions of the absence of keys that were watched in this round.
    absences: BTreeMap<Bytes, watch::Absence>,
    /// Set once a command depends on the database having no keys except `heads`.
    complete_listing: Option<scan::CompleteListing>,
    /// A stored row was treated as missing because it has expired by this round's clock.
    saw_expired: bool,
    /// The running command may use more storage.
    pub(crate) needs_storage: bool,
    /// The number of commands that have started.
    commands: u32,
    permissions: Option<Rights>,
    /// The keys that the running job has accessed, if it is audited.
    accessed_keys: Option<BTreeSet<Bytes>>,
    effects: Effects,
    functions: Option<functions::RegistryState>,
    /// The rows of scripts that were read from a replica that may be behind, with their versions if they exist.
    script_versions: BTreeMap<Bytes, Option<u64>>,
}

impl Db {
    pub(crate) fn new(rows: Rc<dyn Rows>, context: Context) -> Self {
        let (heads, head_indexes, lent, edits, effects) = Default::default();
        let source = RowSource::new(rows);
        source.may_overflow.set(!context.uses_old_formats);
        Self {
            context,
            source,
            changed_keys: 0,
            heads,
            head_indexes,
            lent,
            edits,
            absences: BTreeMap::new(),
            complete_listing: None,
            saw_expired: false,
            needs_storage: true,
            commands: 0,
            permissions: None,
            accessed_keys: None,
            effects,
            functions: None,
            script_versions: BTreeMap::new(),
        }
    }

    pub(crate) fn reserve(&mut self, keys: usize) {
        self.heads.reserve(keys);
        self.head_indexes.reserve(keys);
    }

    /// Returns the round's Unix time in milliseconds.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.context.now
    }

    /// Returns the database number.
    #[must_use]
    pub fn database(&self) -> u32 {
        self.context.database
    }

    pub(crate) fn redis_version(&self) -> RedisVersion {
        self.context.redis_version
    }

    /// Returns whether the cluster has reached feature level [`kv_proto::levels::LARGE_REDIS`].
    #[must_use]
    pub fn has_new_formats(&self) -> bool {
        !self.context.uses_old_formats
    }

    /// Fails below feature level [`kv_proto::levels::LARGE_REDIS`], where some nodes could not read the rows
    /// that `feature` stores.
    pub fn require_new_formats(&self, feature: &str) -> Result<()> {
        if self.has_new_formats() { Ok(()) } else { Err(needs_upgrade(feature).into()) }
    }

    /// Charges `bytes` to the round's memory limit, and aborts the job if that is exceeded. Commands that amplify their
    /// input, such as SRANDMEMBER with a negative count, must call this.
    pub fn hold(&self, bytes: usize) -> Result<()> {
        self.source.hold(bytes)
    }

    /// Prefetches keys that are about to be read.
    pub fn prefetch(&self, keys: impl Iterator<Item = Bytes>) {
        self.source.rows.prefetch(&mut keys.filter(|key| self.may_read(key)).map(|key| head_key(&key)));
    }

    /// Returns a key's type, or `None` if it does not exist.
    pub fn kind(&mut self, key: &Bytes) -> Result<Option<Kind>> {
        Ok(self.head(key)?.value.as_ref().map(Value::kind))
    }

    /// Returns a key's collection for reading or writing. After the command, changes are detected and an empty
    /// collection is deleted.
    pub fn collection(&mut self, key: &Bytes, kind: Kind) -> Result<Option<&mut Collection>> {
        let index = self.load(key)?;
        let (_, head) = self.heads.get_mut(index).ok_or_else(damaged)?;
        match &mut head.value {
            None => Ok(None),
            Some(value) if value.kind() != kind => Err(WRONG_TYPE),
            Some(Value::String(_)) => Err(WRONG_TYPE),
            Some(Value::Collection(collection)) => {
                collection.check_owner()?;
                if !std::mem::replace(&mut head.is_lent, true) {
                    self.lent.push(index);
                }
                Ok(Some(collection))
            }
        }
    }

    /// Returns a key's collection, or a new empty one. The key is created only if the command changes the collection.
    pub fn collection_or_new(&mut self, key: &Bytes, kind: Kind) -> Result<&mut Collection> {
        if self.kind(key)?.is_none() {
            let new = Collection::new(kind, key, &self.source);
            let head = self.head(key)?;
            (head.value, head.expires, head.is_new) = (Some(Value::Collection(Box::new(new))), None, true);
        }
        self.collection(key, kind)?.ok_or_else(damaged)
    }

    /// Deletes a key, and returns whether it existed.
    pub fn delete(&mut self, key: &Bytes) -> Result<bool> {
        let exists = self.kind(key)?.is_some();
        if exists {
            self.replace(key, None, None)?;
        }
        Ok(exists)
    }

    /// Returns a key's expiry as Unix time in milliseconds, or `None` if it has no TTL or does not exist.
    pub fn expiry(&mut self, key: &Bytes) -> Result<Option<u64>> {
        Ok(self.head(key)?.expires)
    }

    /// Sets the expiry of a key, if it exists. A time in the past deletes the key.
    pub fn set_expiry(&mut self, key: &Bytes, expires: Option<u64>) -> Result<()> {
        let Some(value) = self.head(key)?.value.take() else { return Ok(()) };
        self.replace(key, Some(value), expires)
    }

    /// Moves a value and its TTL to another key, overwriting it. The value's pages are not moved.
    pub fn rename(&mut self, from: &Bytes, to: &Bytes) -> Result<()> {
        self.kind(to)?;
        let head = self.head(from)?;
        if let Some(Value::Collection(collection)) = &head.value {
            collection.check_owner()?;
        }
        let value = head.value.take();
        let expires = head.expires;
        self.replace(from, None, None)?;
        self.replace(to, value, expires)?;
        self.head(to)?.is_renamed = true;
        Ok(())
    }

    /// Copies a value and its TTL to another key, overwriting it.
    pub fn copy(&mut self, from: &Bytes, to: &Bytes) -> Result<()> {
        self.kind(to)?;
        let source = Rc::clone(&self.source);
        let head = self.head(from)?;
        let value = match &mut head.value {
            None => None,
            Some(Value::String(string)) => Some(Value::String(string.clone())),
            Some(Value::Collection(original)) => Some(Value::Collection(Box::new(original.copy(to, &source)?))),
        };
        let expires = head.expires;
        self.replace(to, value, expires)
    }

    /// The cause of the [`CommandError::Torn`] that ended a job.
    pub(crate) fn take_mismatch(&self) -> Option<Mismatch> {
        self.source.mismatch.take()
    }

    /// Finishes a command: marks the collections that it changed, and deletes those that it emptied.
    pub(crate) fn settle(&mut self) -> Result<()> {
        for index in std::mem::take(&mut self.lent) {
            let (key, head) = self.heads.get_mut(index).ok_or_else(damaged)?;
            let key = key.clone();
            let is_new = std::mem::take(&mut head.is_new);
            head.is_lent = false;
            let Some(Value::Collection(collection)) = &mut head.value else { continue };
            let is_changed = collection.take_changed();
            let is_empty = collection.is_empty();
            if is_new && (is_empty || !is_changed) {
                head.value = None;
            } else if is_empty {
                self.replace(&key, None, None)?;
                self.notify('g', "del", &key);
            } else if is_changed {
                self.permit_write(&key)?;
                self.mark_changed(index)?;
            }
        }
        Ok(())
    }

    fn replace(&mut self, key: &Bytes, value: Option<Value>, expires: Option<u64>) -> Result<()> {
        self.permit_write(key)?;
        let index = self.head_indexes.get(key).copied().map_or_else(|| self.add(key, KeyState::default()), Ok)?;
        self.mark_changed(index)?;
        let (_, head) = self.heads.get_mut(index).ok_or_else(damaged)?;
        let before = std::mem::replace(&mut head.value, value);
        let late = head.value.take_if(|_| expires.is_some_and(|at| at <= self.context.now));
        head.expires = expires.filter(|_| head.value.is_some()).map(|at| at.min(EXPIRES_MS_MAX));
        head.is_new = false;
        for value in before.into_iter().chain(late) {
            if let Value::Collection(collection) = value
                && collection.leaves_garbage()
            {
                self.edits.push(Edit::put(collection.id().key(Sort::Garbage, None), Bytes::new()));
            }
        }
        Ok(())
    }

    fn mark_changed(&mut self, index: usize) -> Result<()> {
        let (_, head) = self.heads.get_mut(index).ok_or_else(damaged)?;
        self.changed_keys += usize::from(!std::mem::replace(&mut head.is_changed, true));
        if self.changed_keys > KEYS_CHANGED_MAX { Err(too_many_keys("change", KEYS_CHANGED_MAX)) } else { Ok(()) }
    }

    fn head(&mut self, key: &Bytes) -> Result<&mut KeyState> {
        let index = self.load(key)?;
        self.heads.get_mut(index).map(|(_, head)| head).ok_or_else(damaged)
    }

    fn load(&mut self, key: &Bytes) -> Result<usize> {
        if !self.may_read(key) {
            return Err(denied(key));
        }
        let index = self.load_unchecked(key)?;
        self.note_access(index);
        self.note_key(key);
        Ok(index)
    }

    /// Loads a key without checking the permission to read it.
    fn load_unchecked(&mut self, key: &Bytes) -> Result<usize> {
        if let Some(index) = self.head_indexes.get(key) {
            return Ok(*index);
        }
        let row = self.source.rows.get(&checked_head_key(key)?)?;
        let is_over = row.as_ref().and_then(|row| row.expires).is_some_and(|at| at <= self.context.now);
        self.saw_expired |= is_over;
        let mut head = KeyState { read: Some(0), ..KeyState::default() };
        if let Some(row) = row.filter(|_| !is_over) {
            self.hold(row.value.len())?;
            (head.read, head.expires) = (Some(row.version), row.expires);
            head.value = Some(self.decode(key, row.value, row.version)?);
            head.load_field_expiry(self.context.now);
            self.saw_expired |= head.outlived_fields;
        }
        self.add(key, head)
    }

    /// Decodes a head row. An invalid one is treated as a plain string.
    fn decode(&self, key: &Bytes, head: Bytes, version: u64) -> Result<Value> {
        let Ok(value) = Value::decode(head.clone(), &self.source) else { return Ok(Value::String(head)) };
        if let Value::Collection(collection) = &value {
            collection.set_origin(key, version)?;
        }
        Ok(value)
    }

    fn add(&mut self, key: &Bytes, head: KeyState) -> Result<usize> {
        checked_head_key(key)?;
        if self.heads.len() >= KEYS_ACCESSED_MAX {
            return Err(too_many_keys("access", KEYS_ACCESSED_MAX));
        }
        self.hold(key.len() + size_of::<KeyState>())?;
        self.head_indexes.insert(key.clone(), self.heads.len());
        self.heads.push((key.clone(), head));
        Ok(self.heads.len() - 1)
    }

    fn may_read(&self, key: &[u8]) -> bool {
        self.permissions.as_ref().is_none_or(|permissions| allows(&permissions.read, key))
    }

    /// Redis commands do not check who owns a lease, so its key needs the permission to write all keys.
    pub(crate) fn may_write(&self, key: &[u8]) -> bool {
        let Some(permissions) = &self.permissions else { return true };
        if LeaseId::of_key(key).is_some() { self.may_write_all() } else { allows(&permissions.write, key) }
    }

    fn may_write_all(&self) -> bool {
        let is_all = |range: &UserRange| range.start.is_empty() && range.end.is_empty();
        self.permissions.as_ref().is_none_or(|permissions| permissions.write.iter().any(is_all))
    }

    fn begin_write(&mut self) -> Result<()> {
        self.effects.wrote = true;
        let is_exempt = self.context.allows_removal && !self.needs_storage;
        self.context.refusal.clone().filter(|_| !is_exempt).map_or(Ok(()), |why| Err(CommandError::Abort(why)))
    }

    fn permit_write(&mut self, key: &[u8]) -> Result<()> {
        self.begin_write()?;
        if !self.may_write(key) {
            return Err(denied(key));
        }
        self.note_key(key);
        Ok(())
    }
}

/// Returns whether one of the ranges contains `key`.
#[must_use]
pub fn allows(ranges: &[UserRange], key: &[u8]) -> bool {
    ranges.iter().any(|UserRange { start, end }| start <= key && (end.is_empty() || end > key))
}

pub(crate) fn denied(key: &[u8]) -> CommandError {
    CommandError::Abort(format!("NOPERM this user has no permissions to access the '{}' key", quoted(key)))
}

/// Returns the row key of a key's head, or an error if it is too long.
pub(crate) fn checked_head_key(key: &Bytes) -> Result<Bytes> {
    let head = head_key(key);
    if head.len() > KEY_BYTES_MAX {
        let most = KEY_BYTES_MAX - (head.len() - key.len());
        return Err(CommandError::Abort(format!("ERR the key has {} bytes; the limit is {most}", key.len())));
    }
    Ok(head)
}
