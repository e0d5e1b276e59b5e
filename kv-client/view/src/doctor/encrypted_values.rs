//! Doctor findings for values of encrypted tenants that cannot be decrypted. Only kvctl reports them, since the check
//! reads the data.

use bytes::Bytes;
use kv_proto::redis_rows::is_internal;
use kv_proto::words::short_list;

use super::{Finding, Severity, finding};
use crate::text::show;

/// The most keys that a finding lists. The search ends there.
pub const KEYS_SHOWN_MAX: usize = 100;

/// The most keyspaces that the note names.
const KEYSPACES_NAMED_MAX: usize = 10;

/// Describes a keyspace with values that cannot be decrypted. `is_complete` says whether `keys` has all of them.
#[must_use]
pub fn undecryptable(keyspace: &str, keys: &[Bytes], is_complete: bool) -> Finding {
    let mut listed: Vec<String> = keys.iter().map(|key| show(key)).collect();
    if !is_complete {
        listed.push(if keys.is_empty() { "their keys were not found in time" } else { "and perhaps more" }.to_owned());
    }
    let what = format!(
        "keyspace {keyspace} has values that its tenant's keys cannot decrypt, so their reads and the keyspace's scans \
         and backups fail. An earlier release may have stored them in plaintext: {}",
        listed.join(", ")
    );
    let internal: Vec<String> = keys.iter().filter(|key| is_internal(key)).map(hex::encode).collect();
    finding(Severity::Critical, "values-undecryptable", format!("keyspace {keyspace}"), what)
        .help("write each key again", format!("kvctl -k {keyspace} put KEY VALUE"))
        .help("or delete it", format!("kvctl -k {keyspace} del KEY"))
        .help_if(
            !internal.is_empty(),
            "internal rows of Redis values can only be deleted",
            format!("kvctl -k {keyspace} --key-encoding hex del {}", internal.join(" ")),
        )
        .help_if(!is_complete, "list more keys", "kvctl doctor --all-values")
}

/// Returns a note about the keyspaces whose values were not all checked, if there are any.
#[must_use]
pub fn unchecked(keyspaces: &[&str]) -> Option<Finding> {
    let names = short_list(keyspaces, KEYSPACES_NAMED_MAX);
    let what = format!("not all values of these encrypted keyspaces were checked for decryption: {names}");
    let found = finding(Severity::Note, "encrypted-values-unchecked", "cluster", what);
    let when = "check them without a time limit, as a user who may read them";
    (!keyspaces.is_empty()).then(|| found.help(when, "kvctl doctor --all-values"))
}
