//! The typed values of an object's fields. Two spellings of one value, such as `60m` and `1h`, compare equal.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use kv_client::latest::access::Grant;
use kv_view::access::verbs;

use crate::io::values;

/// One verb of a grant.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Permission {
    /// Empty for all keyspaces.
    pub(super) keyspace: String,
    pub(super) prefix: Bytes,
    pub(super) verb: i32,
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&verbs(&Grant { verbs: vec![self.verb], ..Grant::default() }).concat())?;
        match (self.keyspace.as_str(), self.prefix.is_empty()) {
            ("", true) => Ok(()),
            (keyspace, true) => write!(f, ":{keyspace}"),
            (keyspace, false) => write!(f, ":{keyspace}:{}", values::show(&self.prefix)),
        }
    }
}

/// A field's value. It does not implement `Debug`, so that a secret cannot be printed by accident.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Value {
    Text(String),
    Secret(String),
    Flag(bool),
    Count(u64),
    Seconds(u64),
    Size(u64),
    /// Minutes since midnight UTC.
    TimeOfDay(u64),
    Names(BTreeSet<String>),
    Grants(BTreeSet<Permission>),
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |items: Vec<String>| format!("[{}]", items.join(", "));
        f.write_str(&match self {
            Self::Text(text) => values::show(text.as_bytes()),
            Self::Secret(_) => "(hidden)".to_owned(),
            Self::Flag(flag) => flag.to_string(),
            Self::Count(count) => count.to_string(),
            Self::Seconds(seconds) => exact(*seconds, &[(86_400, "d"), (3600, "h"), (60, "m")], "s"),
            Self::Size(bytes) => {
                let units = [(1 << 30, "GiB"), (1_000_000_000, "GB"), (1 << 20, "MiB"), (1_000_000, "MB")];
                exact(*bytes, &units, "B")
            }
            Self::TimeOfDay(minutes) => format!("{:02}:{:02}", minutes / 60, minutes % 60),
            Self::Names(names) => list(names.iter().map(|name| values::show(name.as_bytes())).collect()),
            Self::Grants(grants) => list(grants.iter().map(Permission::to_string).collect()),
        })
    }
}

/// Formats a number in the first unit that divides it. Rounding could make both sides of a diff look equal.
fn exact(number: u64, units: &[(u64, &str)], base_unit: &str) -> String {
    let unit = units.iter().find(|(size, _)| number > 0 && number.is_multiple_of(*size));
    unit.map_or_else(|| format!("{number}{base_unit}"), |(size, name)| format!("{}{name}", number / size))
}

/// An object's values by field name. The accessors return an empty value for an absent field.
#[derive(Clone, Default)]
pub(super) struct Fields(pub(super) BTreeMap<&'static str, Value>);

impl Fields {
    pub(super) fn has(&self, field: &str) -> bool {
        self.0.contains_key(field)
    }

    pub(super) fn text(&self, field: &str) -> Option<&str> {
        if let Value::Text(text) | Value::Secret(text) = self.0.get(field)? { Some(text) } else { None }
    }

    pub(super) fn flag(&self, field: &str) -> bool {
        self.0.get(field) == Some(&Value::Flag(true))
    }

    pub(super) fn number(&self, field: &str) -> Option<u64> {
        let (Value::Count(number) | Value::Seconds(number) | Value::Size(number)) = self.0.get(field)? else {
            return None;
        };
        Some(*number)
    }

    pub(super) fn time_of_day(&self, field: &str) -> Option<Duration> {
        if let Value::TimeOfDay(minutes) = self.0.get(field)? { Some(Duration::from_secs(minutes * 60)) } else { None }
    }

    pub(super) fn names(&self, field: &str) -> BTreeSet<String> {
        if let Some(Value::Names(names)) = self.0.get(field) { names.clone() } else { BTreeSet::new() }
    }

    pub(super) fn grants(&self) -> BTreeSet<Permission> {
        if let Some(Value::Grants(grants)) = self.0.get("grants") { grants.clone() } else { BTreeSet::new() }
    }
}
