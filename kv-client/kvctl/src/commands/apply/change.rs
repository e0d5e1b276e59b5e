//! One planned change of `kvctl apply`, and its diff as text and JSON.

use kv_proto::pb::v1::KeyspaceIdentity;
use serde_json::json;

use super::schema::{Kind, ObjectId};
use super::value::{Fields, Value};
use crate::io::style::{Style, Tone};
use crate::io::values;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Create,
    Update,
    Delete,
}

impl Action {
    pub(super) fn verb(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Update => "update",
            Self::Delete => "delete",
        }
    }
}

/// The creation, update or deletion of one object.
pub(super) struct Change {
    pub(super) action: Action,
    pub(super) id: ObjectId,
    /// All current fields; empty for a creation.
    pub(super) before: Fields,
    /// The fields that get a new value.
    pub(super) changed: Fields,
    /// The data that the change discards. Each item can follow "discards".
    pub(super) losses: Vec<String>,
    /// Other effects that the fields do not show.
    pub(super) notes: Vec<String>,
    /// For an existing keyspace: the one that the plan has seen.
    pub(super) keyspace: Option<KeyspaceIdentity>,
}

impl Change {
    pub(super) fn new(action: Action, id: &ObjectId, before: Fields, changed: Fields) -> Self {
        Self { action, id: id.clone(), before, changed, losses: Vec::new(), notes: Vec::new(), keyspace: None }
    }

    /// Returns whether the change creates a backup schedule or an encrypted tenant.
    pub(super) fn affects_restore_needs(&self) -> bool {
        self.action == Action::Create && (self.id.0 == Kind::Schedule || self.changed.flag("encrypted"))
    }

    /// Returns whether the cluster may give keyspaces a retention for an archive when it applies the change.
    pub(super) fn may_set_retention(&self) -> bool {
        matches!(
            (self.id.0, self.action),
            (Kind::Keyspace, Action::Create) | (Kind::Schedule, Action::Create | Action::Update)
        )
    }

    /// Returns all fields after the change.
    pub(super) fn after(&self) -> Fields {
        Fields(self.before.0.clone().into_iter().chain(self.changed.0.clone()).collect())
    }

    /// Returns the object's kind and name, as in `keyspace orders`.
    pub(super) fn subject(&self) -> String {
        format!("{} {}", self.id.0.noun(), values::show(self.id.1.as_bytes()))
    }

    /// Returns one sentence for each loss, which names the object.
    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        self.losses.iter().map(move |loss| format!("{}: discards {loss}", self.subject()))
    }

    pub(super) fn render(&self, style: Style) -> String {
        let (sign, tone) = match self.action {
            Action::Create => ('+', Tone::Good),
            Action::Update => ('~', Tone::Warn),
            Action::Delete => ('-', Tone::Bad),
        };
        let fields = self.changed.0.iter().map(|(field, after)| match self.before.0.get(field) {
            Some(before) => format!("    {field}: {before} -> {after}\n"),
            None => format!("    {field}: {after}\n"),
        });
        let losses =
            self.losses.iter().map(|loss| format!("    {}\n", style.paint(&format!("! discards {loss}"), Tone::Bad)));
        let notes = self.notes.iter().map(|note| format!("    note: {note}\n"));
        let lines: String = fields.chain(losses).chain(notes).collect();
        format!("{}\n{lines}", style.paint(&format!("{sign} {}", self.subject()), tone))
    }

    pub(super) fn json(&self) -> serde_json::Value {
        let fields = self.changed.0.iter().map(|(field, after)| {
            let before = self.before.0.get(field).map(Value::to_string);
            json!({ "field": field, "before": before, "after": after.to_string() })
        });
        let (kind, name) = &self.id;
        json!({
            "action": self.action.verb(),
            "kind": kind.noun(),
            "name": name,
            "fields": fields.collect::<Vec<_>>(),
            "discards": self.losses,
            "notes": self.notes,
        })
    }
}
