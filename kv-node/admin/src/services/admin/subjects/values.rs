//! Formats the fields of an audited request as `name=value` pairs, such as `name="orders" replicas=3 audit=writes`.
//!
//! Invariants: text from the caller is quoted and escaped, so it cannot forge a field; fields that the request does not
//! set are omitted.
//!
//! Not here: which fields are recorded (`subjects`).

use bytes::Bytes;
use kv_node_state::security::access::denial::quoted_key;
use kv_node_state::security::access::methods::word;
use kv_proto::pb::access::v1::{AuditLevel, NamedGrant, SecurityMode};
use kv_proto::pb::admin::v1::{BackupSchedule, KeyspaceKind, KeyspaceLink, LeaderZones, LinkRole, Setting, SplitMode};

/// The value of a field in the audit log.
pub(super) trait AuditValue {
    /// Returns the value's text, or `None` if the field is not set.
    fn text(&self) -> Option<String>;
}

/// Joins the fields that are set.
pub(super) fn pairs(fields: &[(&str, &dyn AuditValue)]) -> String {
    let pairs = fields.iter().filter_map(|(name, value)| Some(format!("{name}={}", value.text()?)));
    pairs.collect::<Vec<_>>().join(" ")
}

macro_rules! plain_values {
    ($($type:ty)+) => {
        $(impl AuditValue for $type {
            fn text(&self) -> Option<String> {
                Some(self.to_string())
            }
        })+
    };
}

plain_values!(bool u32 u64);

/// An enum appears as the lowercase name of its value, without the prefix that all of its values share.
macro_rules! enum_values {
    ($($type:ident $prefix:literal)+) => {
        $(impl AuditValue for $type {
            fn text(&self) -> Option<String> {
                (*self != Self::Unspecified).then(|| self.as_str_name().trim_start_matches($prefix).to_lowercase())
            }
        })+
    };
}

enum_values!(AuditLevel "AUDIT_LEVEL_" SecurityMode "SECURITY_MODE_" SplitMode "SPLIT_MODE_");
enum_values!(KeyspaceKind "KEYSPACE_KIND_" LinkRole "LINK_ROLE_");

/// A field that counts as not set while it has its default.
pub(super) struct IfSet<'v, T>(pub(super) &'v T);

impl<T: AuditValue + Default + PartialEq> AuditValue for IfSet<'_, T> {
    fn text(&self) -> Option<String> {
        self.0.text().filter(|_| *self.0 != T::default())
    }
}

impl AuditValue for String {
    fn text(&self) -> Option<String> {
        Some(serde_json::Value::from(self.as_str()).to_string())
    }
}

impl AuditValue for Bytes {
    fn text(&self) -> Option<String> {
        Some(quoted_key(self))
    }
}

impl<T: AuditValue> AuditValue for Option<T> {
    fn text(&self) -> Option<String> {
        self.as_ref()?.text()
    }
}

impl<T: AuditValue> AuditValue for Vec<T> {
    fn text(&self) -> Option<String> {
        let items: Vec<String> = self.iter().filter_map(AuditValue::text).collect();
        (!items.is_empty()).then(|| format!("[{}]", items.join(", ")))
    }
}

impl AuditValue for LeaderZones {
    /// An empty list is a change too: it removes the preference.
    fn text(&self) -> Option<String> {
        Some(self.zones.text().unwrap_or_else(|| "[]".to_owned()))
    }
}

impl AuditValue for KeyspaceLink {
    /// A link without a role removes the keyspace's link.
    fn text(&self) -> Option<String> {
        let fields = pairs(&[
            ("role", &self.role()),
            ("cluster_id", &IfSet(&self.cluster_id)),
            ("address", &IfSet(&self.address)),
        ]);
        Some(format!("{{{fields}}}"))
    }
}

impl AuditValue for Setting {
    fn text(&self) -> Option<String> {
        format!("{}={}", self.name, self.value).text()
    }
}

impl AuditValue for NamedGrant {
    /// Uses the syntax of `kvctl role grant`: `VERBS[:KEYSPACE[:PREFIX]]`.
    fn text(&self) -> Option<String> {
        let mut text = self.verbs().map(word).collect::<Vec<_>>().join(",");
        if !self.prefix.is_empty() {
            text += &format!(":{}:{}", self.keyspace, self.prefix.escape_ascii());
        } else if !self.keyspace.is_empty() {
            text += &format!(":{}", self.keyspace);
        }
        text.text()
    }
}

impl AuditValue for BackupSchedule {
    fn text(&self) -> Option<String> {
        let fields = pairs(&[
            ("name", &self.name),
            ("target", &self.target),
            ("keyspaces", &self.keyspaces),
            ("first_ms", &self.first_ms),
            ("every_seconds", &self.every_seconds),
            ("full_every_seconds", &self.full_every_seconds),
            ("keep_seconds", &self.keep_seconds),
            ("bytes_per_second", &self.bytes_per_second),
            ("archive", &self.archive),
            ("users", &self.users),
        ]);
        Some(format!("{{{fields}}}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_fields_are_omitted_and_text_cannot_forge_a_field() {
        let fields = pairs(&[
            ("name", &"a\" admin=true\n".to_owned()),
            ("bytes", &None::<u64>),
            ("connections", &Some(0_u64)),
            ("audit", &AuditLevel::Unspecified),
            ("mode", &SecurityMode::Required),
            ("force", &Vec::<String>::new()),
            ("node_ids", &vec![1_u64, 2]),
            ("leader_zones", &Some(LeaderZones::default())),
            ("at", &Bytes::from_static(b"m")),
        ]);
        let expected = r#"name="a\" admin=true\n" connections=0 mode=required node_ids=[1, 2] leader_zones=[] at="m""#;
        assert_eq!(fields, expected);
    }
}
