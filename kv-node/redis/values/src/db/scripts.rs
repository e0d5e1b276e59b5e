//! Stores Lua scripts as rows of their Redis database, so that EVALSHA works on every node. Reading a script from the
//! local replica adds a condition to the commit, because a replaced leader may have missed a load or a flush, and its
//! commit is routed to its successor. The row is in the round's own shard, so the condition needs no further request.

use std::rc::Rc;

use bytes::Bytes;
use kv_proto::limits::VALUE_BYTES_MAX;

use super::Db;
use crate::errors::{CommandError, Result, error};
use crate::rows::{Among, Edit, Sort};
use crate::value::pages::RowSource;

/// A script stored by EVAL rather than SCRIPT LOAD expires after a week, because some applications generate a new
/// script for every call.
const EVAL_SCRIPT_TTL_MS: u64 = 7 * 24 * 3600 * 1000;

const TENANT_FULL: &str = "OOM the storage space of this database's tenant has reached its quota, so a script may only \
    read and delete: raise the quota with `kvctl tenant update`, or delete keys";

pub(super) fn key(name: &str) -> Bytes {
    [&Sort::Script.prefix(), name.as_bytes()].concat().into()
}

impl Db {
    /// Returns the round's memory accounting, to which a script charges its Lua state.
    pub(crate) fn memory_account(&self) -> Rc<RowSource> {
        Rc::clone(&self.source)
    }

    /// Returns the source of a script by its lower-case SHA-1.
    pub fn script(&mut self, name: &str) -> Result<Option<Bytes>> {
        let key = key(name);
        if let Some(own) = self.last_edit(&key) {
            return Ok(own.value.clone());
        }
        let mut row = self.source.rows.get(&key)?;
        if self.source.rows.may_be_stale(&key) {
            // A condition on the version of an expired row would never hold.
            self.saw_expired |= row.take_if(|row| row.expires.is_some_and(|at| at <= self.context.now)).is_some();
            self.script_versions.entry(key).or_insert(row.as_ref().map(|row| row.version));
        }
        Ok(row.map(|row| row.value))
    }

    /// Aborts a script that calls a command which needs storage, if the tenant is at its space quota.
    pub(crate) fn check_script_quota(&self) -> Result<()> {
        if self.context.is_tenant_full { Err(CommandError::Abort(TENANT_FULL.to_owned())) } else { Ok(()) }
    }

    /// Stores a script. `is_loaded` is true for SCRIPT LOAD. EVAL by a read-only user or a full tenant stores nothing.
    pub fn keep_script(&mut self, name: &str, text: &Bytes, is_loaded: bool) -> Result<()> {
        if text.len() > VALUE_BYTES_MAX {
            return Err(format!("ERR the script has {} bytes; the limit is {VALUE_BYTES_MAX}", text.len()).into());
        }
        if self.permissions.as_ref().is_some_and(|permissions| permissions.write.is_empty()) {
            return if is_loaded { Err(error("NOPERM this user has no permissions to load scripts")) } else { Ok(()) };
        }
        if let Some(why) = &self.context.refusal {
            return if is_loaded { Err(why.clone().into()) } else { Ok(()) };
        }
        if self.context.is_tenant_full && !is_loaded {
            return Ok(());
        }
        let key = key(name);
        if self.stored_script(&key)?.is_none_or(|(_, expires)| is_loaded && expires.is_some()) {
            let expires = (!is_loaded).then_some(self.context.now + EVAL_SCRIPT_TTL_MS);
            self.edits.push(Edit { key, value: Some(text.clone()), expires });
            self.effects.wrote = true;
        }
        Ok(())
    }

    /// Deletes all scripts of the database.
    pub fn forget_scripts(&mut self) -> Result<()> {
        self.permit_all()?;
        // Hexadecimal names sort before the hash tag with which the rows of function libraries begin.
        self.delete_rows(&(key(""), key("{")))
    }

    /// Deletes a range of rows that are not part of any Redis key.
    pub(super) fn delete_rows(&mut self, among: &Among) -> Result<()> {
        let mut from = None;
        self.edits.retain(|edit| edit.key < among.0 || edit.key >= among.1);
        loop {
            let (keys, next) = self.source.rows.keys(among, from.as_ref(), 1024)?;
            self.edits.extend(keys.into_iter().map(Edit::delete));
            from = next;
            if from.is_none() {
                return Ok(());
            }
        }
    }

    /// Aborts the job unless the caller may write all keys.
    pub fn permit_all(&mut self) -> Result<()> {
        self.begin_write()?;
        if self.may_write_all() {
            return Ok(());
        }
        Err(CommandError::Abort("NOPERM this user has no permissions to write all keys of this database".to_owned()))
    }

    fn last_edit(&self, key: &Bytes) -> Option<&Edit> {
        self.edits.iter().rev().find(|edit| edit.key == key)
    }

    pub(super) fn stored_script(&self, key: &Bytes) -> Result<Option<(Bytes, Option<u64>)>> {
        if let Some(own) = self.last_edit(key) {
            return Ok(own.value.clone().map(|text| (text, own.expires)));
        }
        Ok(self.source.rows.get(key)?.map(|row| (row.value, row.expires)))
    }
}
