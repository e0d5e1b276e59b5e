//! Reports the keys that an audited job accesses without naming them, as scripts and the patterns of SORT do.
//!
//! Invariants: each evaluation reports its keys before its writes can commit or its reply is sent, also if it fails.
//!
//! Not here: the audit log (kv-node-serving, `redis::audit`).

use std::collections::BTreeSet;
use std::fmt::Debug;

use bytes::Bytes;
use kv_proto::pb::redis::v1::JobAudit;

use super::Db;

/// Records the undeclared keys of audited jobs.
pub trait KeyAuditor: Debug + Send + Sync {
    /// Records the keys of one evaluation. There is at least one.
    fn record(&self, audit: &JobAudit, keys: &BTreeSet<Bytes>);
}

impl Db {
    /// Starts or stops collecting the keys that the running job accesses.
    pub(crate) fn collect_keys(&mut self, collects: bool) {
        self.accessed_keys = collects.then(BTreeSet::new);
    }

    pub(super) fn note_key(&mut self, key: &[u8]) {
        if let Some(keys) = &mut self.accessed_keys
            && !keys.contains(key)
        {
            keys.insert(Bytes::copy_from_slice(key));
        }
    }

    /// Passes the collected keys to the round's auditor, except for the declared ones.
    pub(crate) fn report_keys<'k>(&mut self, audit: &JobAudit, declared: impl Iterator<Item = &'k Bytes>) {
        let mut keys = self.accessed_keys.take().unwrap_or_default();
        for key in declared {
            keys.remove(key);
        }
        if let Some(auditor) = self.context.auditor.as_ref().filter(|_| !keys.is_empty()) {
            auditor.record(audit, &keys);
        }
    }
}
