//! The kinds of objects that `kvctl apply` manages, with the type of each field and whether it can change.
//!
//! Rules of the cluster are repeated here only where no dry run can check them in advance (`validate`).

use std::collections::BTreeSet;

use bytesize::ByteSize;
use kv_backup::target::Target;
use kv_client::latest::access::Verb;
use kv_proto::duration;
use kv_proto::limits::{NAME_BYTES_MAX, USER_NAME_BYTES_MAX};
use kv_syntax::tree::{Content, Node};
use kv_view::access::parse_grant;

use self::FieldType::{Choice, Count, Duration, Flag, Grants, Names, Rate, Size, SplitSize, Text, TimeOfDay, Zones};
use self::Mutability::{Fixed, FixedOnceSet, Initial, Mutable};
use super::value::{Permission, Value};
use crate::commands::backup::{schedule, target};

/// The built-in role.
pub(super) const ADMIN: &str = "admin";

const SPLIT_BYTES_MIN: u64 = 1 << 20;
const LEADER_ZONES_MAX: usize = 16;

/// A kind of object. Objects refer only to objects of earlier kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Setting,
    Tenant,
    Keyspace,
    Role,
    User,
    Schedule,
}

/// An object's kind and name.
pub(super) type ObjectId = (Kind, String);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mutability {
    Mutable,
    /// Set at creation. Another value is an error.
    Fixed,
    /// A text that can be set while it is empty. Afterwards, another value is an error.
    FixedOnceSet,
    /// Used at creation, and ignored afterwards.
    Initial,
}

#[derive(Clone, Copy)]
pub(super) enum FieldType {
    Text,
    Choice(&'static [&'static str]),
    Flag,
    Count,
    Duration,
    Size,
    SplitSize,
    Rate,
    TimeOfDay,
    Target,
    Names,
    Zones,
    Grants,
}

impl Kind {
    pub(super) const ALL: [Self; 6] =
        [Self::Setting, Self::Tenant, Self::Keyspace, Self::Role, Self::User, Self::Schedule];

    /// Returns the name of the file's section.
    pub(super) fn section(self) -> &'static str {
        match self {
            Self::Setting => "settings",
            Self::Tenant => "tenants",
            Self::Keyspace => "keyspaces",
            Self::Role => "roles",
            Self::User => "users",
            Self::Schedule => "backup_schedules",
        }
    }

    pub(super) fn noun(self) -> &'static str {
        self.section().trim_end_matches('s')
    }

    pub(super) fn fields(self) -> &'static [(&'static str, FieldType, Mutability)] {
        match self {
            Self::Setting => &[("value", Text, Mutable)],
            Self::Tenant => &[
                ("ops", Count, Mutable),
                ("bytes", Size, Mutable),
                ("connections", Count, Mutable),
                ("encrypted", Flag, Fixed),
            ],
            Self::Keyspace => &[
                ("kind", Choice(&["hash", "range"]), Fixed),
                ("etcd", Flag, Fixed),
                ("replicas", Choice(&["1", "3", "5", "7"]), Mutable),
                ("tenant", Text, FixedOnceSet),
                ("shards", Count, Initial),
                ("split_keys", Names, Initial),
                ("retention", Duration, Mutable),
                ("max_age", Duration, Mutable),
                ("audit", Choice(&["off", "writes", "all"]), Mutable),
                ("split", Choice(&["auto", "off"]), Mutable),
                ("split_size", SplitSize, Mutable),
                ("leader_zones", Zones, Mutable),
                ("fast_failover", Flag, Mutable),
            ],
            Self::Role => &[("grants", Grants, Mutable)],
            Self::User => &[
                ("roles", Names, Mutable),
                ("tenant", Text, Mutable),
                ("ops", Count, Mutable),
                ("etcd_keyspace", Text, Mutable),
                ("password_file", Text, Mutable),
                ("password_env", Text, Mutable),
            ],
            Self::Schedule => &[
                ("target", FieldType::Target, Mutable),
                ("every", Duration, Mutable),
                ("at", TimeOfDay, Mutable),
                ("full_every", Duration, Mutable),
                ("keep", Duration, Mutable),
                ("archive", Flag, Mutable),
                ("users", Flag, Mutable),
                ("keyspaces", Names, Mutable),
                ("rate", Rate, Mutable),
            ],
        }
    }

    pub(super) fn mutability(self, field: &str) -> Mutability {
        self.fields().iter().find(|(name, ..)| *name == field).map_or(Mutable, |(.., mutability)| *mutability)
    }

    /// Returns why an object of this kind cannot have the name.
    pub(super) fn name_error(self, name: &str) -> Option<String> {
        match self {
            Self::Role if name == ADMIN => Some("the built-in role cannot be changed: choose another name".to_owned()),
            Self::Role | Self::User => {
                let is_printable = name.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ');
                let is_valid = is_printable && name.trim() == name && (1..=USER_NAME_BYTES_MAX).contains(&name.len());
                (!is_valid).then(|| {
                    format!("a name has 1 to {USER_NAME_BYTES_MAX} printable ASCII characters, and no space at an end")
                })
            }
            Self::Tenant => check_name(name, "-_.@+").err(),
            Self::Setting | Self::Keyspace | Self::Schedule => None,
        }
    }
}

impl FieldType {
    pub(super) fn parse(self, node: &Node) -> Result<Value, String> {
        let word = || scalar(node).map(str::trim);
        let size = || word()?.parse::<ByteSize>().map_err(|_| "expected a size, such as 10GiB".to_owned());
        Ok(match self {
            Text => Value::Text(scalar(node)?.to_owned()),
            Choice(choices) => {
                let choice = word()?.to_ascii_lowercase();
                if !choices.contains(&choice.as_str()) {
                    return Err(format!("expected one of {}", choices.join(", ")));
                }
                Value::Text(choice)
            }
            Flag => match word()?.to_ascii_lowercase().as_str() {
                "true" | "yes" | "on" => Value::Flag(true),
                "false" | "no" | "off" => Value::Flag(false),
                _ => return Err("expected true or false".to_owned()),
            },
            Count => Value::Count(word()?.replace('_', "").parse().map_err(|_| "expected a whole number, 0 or more")?),
            Duration => Value::Seconds(seconds(word()?)?),
            SplitSize if (1..SPLIT_BYTES_MIN).contains(&size()?.as_u64()) => {
                return Err("must be at least 1MiB, or 0 for the cluster's default".to_owned());
            }
            Size | SplitSize => Value::Size(size()?.as_u64()),
            Rate if size()?.as_u64() == 0 => Value::Size(0),
            Rate => Value::Size(target::rate(word()?)?),
            TimeOfDay => Value::TimeOfDay(schedule::time_of_day(word()?)?.as_secs() / 60),
            Self::Target => {
                let address = word()?;
                Target::check_address(address).map_err(|error| error.to_string())?;
                Value::Text(address.to_owned())
            }
            Names => Value::Names(items(node)?.into_iter().collect()),
            Zones => Value::Names(zones(items(node)?)?),
            Grants => Value::Grants(permissions(node)?),
        })
    }
}

fn scalar(node: &Node) -> Result<&str, String> {
    match &node.content {
        Content::Scalar(text) => Ok(text),
        Content::Null => Err("has no value: give one, or remove the field".to_owned()),
        Content::List(_) => Err("expected a single value, not a list".to_owned()),
        Content::Map(_) => Err("expected a value, not a mapping: quote text that contains a colon".to_owned()),
    }
}

/// Returns the items of a list. A single value counts as a list of one.
fn items(node: &Node) -> Result<Vec<String>, String> {
    let nodes = if let Content::List(nodes) = &node.content { nodes.as_slice() } else { std::slice::from_ref(node) };
    nodes.iter().map(|node| scalar(node).map(str::to_owned)).collect()
}

fn seconds(text: &str) -> Result<u64, String> {
    let parsed = duration::parse(text)?;
    if duration::months_warning(text).is_some() {
        return Err("the unit M is ambiguous: write m for minutes, or months".to_owned());
    }
    if parsed.subsec_nanos() == 0 { Ok(parsed.as_secs()) } else { Err("must be whole seconds".to_owned()) }
}

fn check_name(name: &str, punctuation: &str) -> Result<(), String> {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || punctuation.contains(character);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(());
    }
    Err(format!("a name has 1 to {NAME_BYTES_MAX} characters from a-z, A-Z, 0-9 and {punctuation}"))
}

fn zones(names: Vec<String>) -> Result<BTreeSet<String>, String> {
    if names.len() > LEADER_ZONES_MAX {
        return Err(format!("must be at most {LEADER_ZONES_MAX} zones"));
    }
    names.into_iter().map(|name| check_name(&name, "-_.").map(|()| name)).collect()
}

fn permissions(node: &Node) -> Result<BTreeSet<Permission>, String> {
    let is_on_keys = |verb: &i32| [Verb::Read, Verb::Write].map(i32::from).contains(verb);
    let mut permissions = BTreeSet::new();
    // YAML splits `[read,write:orders]` at the comma, which would silently allow reading every keyspace.
    let mut bare_verb = None;
    for text in items(node)? {
        let grant = parse_grant(&text)?;
        let is_limited = !grant.keyspace.is_empty() || !grant.prefix.is_empty();
        if is_limited && !grant.verbs.iter().all(is_on_keys) {
            return Err(format!("{text:?}: only read and write can be limited to a keyspace or prefix"));
        }
        if is_limited && let Some(verb) = bare_verb {
            return Err(format!(
                "{verb} before {text} is ambiguous: write \"{verb},{text}\" in quotes for one grant, or \"{verb}:\" \
                 for all keyspaces"
            ));
        }
        bare_verb = (!text.contains([':', ',']) && grant.verbs.iter().all(is_on_keys)).then_some(text);
        let permission =
            |verb: &i32| Permission { keyspace: grant.keyspace.clone(), prefix: grant.prefix.clone(), verb: *verb };
        permissions.extend(grant.verbs.iter().map(permission));
    }
    Ok(permissions)
}

#[cfg(test)]
mod chart;
