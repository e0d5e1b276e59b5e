//! The checks of a file's entries that depend on the keyspace: an etcd keyspace accepts longer values, and no TTLs.
//!
//! Nodes check the same. The local check lets the error name the line, and lets an import skip one entry.
//!
//! Not here: the limits of all keyspaces (`io::batch_format`).

use kv_proto::limits::VALUE_BYTES_MAX;

use crate::context::Context;
use crate::io::batch_format::within;
use crate::io::exit::Exit;

/// The rules of the selected keyspace, which are fetched when an entry first depends on them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WriteRules {
    #[default]
    NotFetched,
    /// Also assumed if the cluster is unreachable, as it may be in a dry run.
    Ordinary,
    Etcd,
    /// The user may not list keyspaces, so only the nodes can check.
    Hidden,
}

impl WriteRules {
    /// Fetches the rules if they are needed to check this entry.
    pub(crate) async fn prepare(&mut self, context: &Context, value: &[u8], expires: bool) {
        if *self != Self::NotFetched || (value.len() <= VALUE_BYTES_MAX && !expires) {
            return;
        }
        let listed = context.keyspaces().await;
        let mut keyspaces = listed.iter().flatten().filter_map(|listing| listing.keyspace.as_ref());
        *self = if keyspaces.any(|keyspace| keyspace.name == context.global.keyspace && keyspace.etcd.is_some()) {
            Self::Etcd
        } else if listed.is_err_and(|failure| failure.exit == Exit::No) {
            Self::Hidden
        } else {
            Self::Ordinary
        };
    }

    /// Checks an entry for which [`Self::prepare`] was called.
    pub(crate) fn check(self, value: &[u8], expires: bool) -> Result<(), String> {
        match self {
            Self::NotFetched | Self::Ordinary => within(VALUE_BYTES_MAX, "value", value),
            Self::Etcd if expires => Err("the entry has a TTL or a lease, but keys of an etcd keyspace expire only \
                with leases of that keyspace: have its client write the key again, or import it with --no-expiry"
                .to_owned()),
            Self::Etcd | Self::Hidden => Ok(()),
        }
    }

    /// Checks the length of a write's value, if it has one.
    pub(crate) async fn check_value(&mut self, context: &Context, value: Option<&[u8]>) -> Result<(), String> {
        let value = value.unwrap_or_default();
        self.prepare(context, value, false).await;
        self.check(value, false)
    }
}
