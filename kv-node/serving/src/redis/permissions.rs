//! Authorization, quotas and auditing for Redis jobs.
//!
//! A job carries the caller's permitted key ranges to the node that evaluates it, because the keys that it accesses are
//! known only once it runs.

use kv_node_state::security::access::caller::{Caller, CallerPermissions};
use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::redis::v1::{Job, Rights};
use kv_proto::pb::v1::UserRange;
use kv_values::commands::find;
use kv_values::round::may_write;
use kv_values::rows::keyspace;

use super::Redis;
use crate::serve::RequestUsage;

impl Redis {
    /// Returns the caller's permitted key ranges in a database, or `None` if it is unrestricted. Fails if it has none.
    pub fn permissions(&self, caller: &Caller, database: u32) -> Result<Option<Rights>, ServiceError> {
        let view = self.shared().view.load();
        let permissions = self.shared().authenticate(caller, &view)?;
        let CallerPermissions::Bound(principal) = &permissions else { return Ok(None) };
        let name = keyspace(database);
        // No keyspace has ID 0, so only grants for all keyspaces apply to a database that does not exist yet.
        let id = view.keyspace(&name).map_or(0, |keyspace| keyspace.keyspace_id);
        let [read, write] = [Verb::Read, Verb::Write].map(|verb| {
            let ranges = principal.rights.ranges(verb, id).iter();
            ranges.map(|range| UserRange { start: range.start().clone(), end: range.end().clone() }).collect::<Vec<_>>()
        });
        if read.is_empty() && write.is_empty() {
            return Err(ServiceError::PermissionDenied {
                who: permissions.name(),
                what: format!("use keyspace {name:?}"),
            });
        }
        Ok(Some(Rights { read, write, user: principal.user.name.clone() }))
    }

    /// Charges a job to the limits of its caller and its tenant, and audits it if the keyspace's policy requires that.
    pub fn admit(&self, caller: &Caller, database: u32, job: &Job) -> Result<(), ServiceError> {
        let view = self.shared().view.load();
        let policy = || view.keyspace(&keyspace(database)).and_then(|own| view.policies().of(own.keyspace_id));
        let Some(policy) = view.policies().is_any().then(policy).flatten() else {
            return self.server.limit_caller(caller, &view);
        };
        let known = || job.commands.iter().filter_map(|command| Some((find(&command.words).ok()?, &command.words)));
        let used = RequestUsage {
            does: if job.is_transaction { "exec" } else { known().next().map_or("", |(spec, _)| spec.name) },
            is_write: may_write(job),
            adds: known().any(|(spec, words)| spec.needs_storage(words)),
            keys: &|| known().flat_map(|(spec, words)| spec.keys.iter(words)).map(|key| &key[..]).collect(),
        };
        self.server.account(caller, &view, policy, &used)
    }
}
