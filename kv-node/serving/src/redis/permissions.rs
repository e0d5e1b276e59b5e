//! Authorization, quotas and auditing for Redis jobs.
//!
//! A job carries the caller's permitted key ranges to the node that evaluates it, because the keys that it accesses are
//! known only once it runs. It also carries the identity of the keyspace to which they apply.

use std::net::IpAddr;

use kv_node_catalog::CatalogView;
use kv_node_state::security::access::caller::{Caller, CallerPermissions};
use kv_node_state::security::audit::actor::Actor;
use kv_node_state::security::audit::chain::Event;
use kv_node_state::security::audit::{Repeatable, keyed};
use kv_proto::errors::ServiceError;
use kv_proto::levels::SCRIPT_QUOTAS;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::redis::v1::{Job, Rights};
use kv_proto::pb::v1::UserRange;
use kv_values::commands::find;
use kv_values::round::{declared_keys, may_have_undeclared_keys, may_write};
use kv_values::rows::keyspace;
use kv_values::spec::{Flag, Spec};

use super::Redis;
use super::audit::job_audit;
use super::database::check_admitted;
use crate::serve::RequestUsage;

/// Splits Redis's `NOPERM ... to access the 'KEY' key` into the text before the key, and the key. The error may come from
/// another node, so only its text is known.
fn split_denied_key(error: &str) -> Option<(&str, &str)> {
    let (reason, rest) = error.split_once(" the '")?;
    Some((reason, rest.rsplit_once("' key")?.0))
}

impl Redis {
    /// Returns the caller's permitted key ranges in a database, or `None` if it is unrestricted. Fails if it has none.
    pub fn permissions(&self, caller: &Caller, database: u32) -> Result<Option<Rights>, ServiceError> {
        self.permissions_in(&self.shared().view.load(), caller, database)
    }

    /// Attaches the caller's permitted key ranges to a job, and binds the job to the keyspace to which they apply.
    pub fn authorize(&self, caller: &Caller, database: u32, job: &mut Job) -> Result<(), ServiceError> {
        let view = self.shared().view.load();
        job.rights = self.permissions_in(&view, caller, database)?;
        job.keyspace = Some(view.redis_keyspace(database));
        Ok(())
    }

    fn permissions_in(
        &self,
        view: &CatalogView,
        caller: &Caller,
        database: u32,
    ) -> Result<Option<Rights>, ServiceError> {
        let permissions = self.shared().authenticate(caller, view)?;
        let CallerPermissions::Bound(principal) = &permissions else { return Ok(None) };
        // No keyspace has ID 0, so only grants for all keyspaces apply to a database that does not exist yet.
        let id = view.redis_keyspace(database).id;
        let [read, write] = [Verb::Read, Verb::Write].map(|verb| {
            let ranges = principal.rights.ranges(verb, id).iter();
            ranges.map(|range| UserRange { start: range.start().clone(), end: range.end().clone() }).collect::<Vec<_>>()
        });
        if read.is_empty() && write.is_empty() {
            return Err(ServiceError::PermissionDenied {
                who: permissions.name(),
                what: format!("use keyspace {:?}", keyspace(database)),
            });
        }
        Ok(Some(Rights { read, write, user: principal.user.name.clone() }))
    }

    /// Audits the error with which a command was denied. The log is not encrypted, so with `encrypt_at_rest` a hash takes
    /// the place of a key that the error quotes.
    pub fn audit_denial(&self, caller: &Caller, address: Option<IpAddr>, database: u32, command: &str, error: &str) {
        let shared = self.shared();
        let actor = shared.actor(caller, address);
        let mut event = Event { keyspace: keyspace(database), ..actor.event(command, error.to_owned()) };
        if let Some((reason, key)) = split_denied_key(error).filter(|_| shared.encryption.is_enabled()) {
            event.outcome = format!("{reason} a key");
            event.keys = vec![keyed(shared.keyring.secrets().first(), key.as_bytes())];
        }
        shared.audit.summarize(actor.trail, Repeatable::Denial, event);
    }

    /// Charges a job to the limits of its caller and its tenant, and audits it if the keyspace's policy requires that.
    pub fn admit(
        &self,
        caller: &Caller,
        address: Option<IpAddr>,
        database: u32,
        job: &mut Job,
    ) -> Result<(), ServiceError> {
        let view = self.shared().view.load();
        let current = view.redis_keyspace(database);
        check_admitted(&view, current, [&*job])?;
        let Some(policy) = view.policies().of(current.id) else {
            return self.server.limit_caller(caller, &view);
        };
        let known = || job.commands.iter().filter_map(|command| Some((find(&command.words).ok()?, &command.words)));
        // Leaders of earlier builds do not apply the quota to the commands of a script.
        let is_left_to_leader =
            |spec: &Spec| spec.flags.contains(&Flag::CallsCommands) && view.feature_levels().0 >= SCRIPT_QUOTAS;
        let used = RequestUsage {
            address,
            does: if job.is_transaction { "exec" } else { known().next().map_or("", |(spec, _)| spec.name) },
            is_write: may_write(job),
            adds: known().any(|(spec, words)| spec.needs_storage(words) && !is_left_to_leader(spec)),
            keys: &|| declared_keys(job).map(|key| &key[..]).collect(),
        };
        self.server.account(caller, &view, policy, &used)?;
        if policy.audits(used.is_write) && may_have_undeclared_keys(job) {
            job.audit = Some(job_audit(Actor::of(caller, address, &view), policy, used.does));
        }
        Ok(())
    }

    /// Audits a command that shows values of a database without a job. Returns whether the database audits reads.
    pub fn audit_read(&self, caller: &Caller, address: Option<IpAddr>, database: u32, command: &str) -> bool {
        let view = self.shared().view.load();
        let policy = view.keyspace(&keyspace(database)).and_then(|own| view.policies().auditing_reads(own.keyspace_id));
        let Some(policy) = policy else { return false };
        self.shared().audit_read(Actor::of(caller, address, &view), policy, command, None);
        true
    }
}
