//! A change as a form. The script makes a REST request of its fields, previews that, and sends it when it is confirmed.
//!
//! The name of a field is its path in the JSON body, as in `operations.0.value`, or several by blanks. An empty field is left
//! out, unless it is marked `data-before`: that one is always sent. While a field with `data-kept` is as it was shown, that number is
//! sent in its place, under the name in `data-kept-as`. Each field that was changed is previewed beside what it held.

use maud::{Markup, Render, html};
use serde_json::Value;

use crate::url;

/// Opens the form NOUN/VERB for one thing.
pub(super) fn button(label: &str, form: &str, id: impl ToString) -> Markup {
    html! { button data-form={ (form) "?id=" (url::encode(id.to_string())) } { (label) } }
}

/// In what a form says: the value of one of its fields.
pub(super) fn chosen(name: &str) -> Markup {
    html! { b data-of=(name) {} }
}

#[derive(Default)]
pub(super) struct Form {
    title: String,
    /// Method and path.
    request: String,
    says: Markup,
    fields: Vec<Markup>,
    has_dry_run: bool,
    is_final: bool,
    conflict: Option<&'static str>,
    command: Option<String>,
}

impl Form {
    /// `says` what will happen.
    pub(super) fn new(title: impl Into<String>, request: impl Into<String>, says: impl Render) -> Self {
        Self { title: title.into(), request: request.into(), says: says.render(), ..Self::default() }
    }

    /// The cluster is asked for the preview.
    pub(super) fn dry_run(self) -> Self {
        Self { has_dry_run: true, ..self }
    }

    /// It cannot be taken back.
    pub(super) fn for_good(self) -> Self {
        Self { is_final: true, ..self }
    }

    /// What it means that a condition does not hold.
    pub(super) fn on_conflict(self, says: &'static str) -> Self {
        Self { conflict: Some(says), ..self }
    }

    /// The same change by kvctl, which can switch off a check that refuses it.
    pub(super) fn forced_by(self, command: String) -> Self {
        Self { command: Some(command), ..self }
    }

    pub(super) fn field(mut self, label: &str, input: Markup) -> Self {
        self.fields.push(html! { label { span { (label) } (input) } });
        self
    }

    pub(super) fn fixed(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.fields.push(html! { input type="hidden" name=(name) data-type="json" value=(value.into()); });
        self
    }

    pub(super) fn needed(self, label: &str, name: &str) -> Self {
        self.field(label, html! { input name=(name) required; })
    }

    pub(super) fn optional(self, label: &str, name: &str, hint: &str) -> Self {
        self.field(label, html! { input name=(name) placeholder=(hint); })
    }

    /// With the value that it has now.
    pub(super) fn edited(self, label: &str, name: &str, before: &str) -> Self {
        self.field(label, html! { input name=(name) value=(before) data-before; })
    }

    pub(super) fn number(self, label: &str, name: &str, hint: &str) -> Self {
        self.field(
            label,
            html! { input type="number" min="0" step="any" name=(name) data-type="number" placeholder=(hint); },
        )
    }

    /// One item on each line.
    pub(super) fn list(self, label: &str, name: &str, hint: &str) -> Self {
        self.field(
            &format!("{label}, one on each line"),
            html! { textarea name=(name) rows="2" data-type="lines" placeholder=(hint) {} },
        )
    }

    pub(super) fn choice<V: Into<Value>, T: Render>(
        self,
        label: &str,
        name: &str,
        options: impl IntoIterator<Item = (V, T)>,
    ) -> Self {
        let options = html! { @for (value, text) in options { option value=(value.into()) { (text) } } };
        self.field(label, html! { select name=(name) data-type="json" required { (options) } })
    }

    pub(super) fn render(&self) -> Markup {
        html! {
            form method="dialog" autocomplete="off" spellcheck="false" data-request=(self.request) data-dry-run[self.has_dry_run]
                data-conflict=[self.conflict] data-command=[&self.command] {
                h2 #change { (self.title) }
                fieldset { @for field in &self.fields { (field) } }
                div.preview hidden aria-live="polite" {
                    p { (self.says) @if self.is_final { " " strong { "This cannot be taken back." } } }
                    div.diff {}
                    @if self.has_dry_run { p.state.good { "The cluster would accept this. Nothing has changed yet." } }
                    code.request {}
                }
                p.notice role="alert" hidden {}
                footer {
                    button type="button" data-close { "Cancel" }
                    button.primary data-preview { "Preview" }
                    button.primary.danger[self.is_final] type="button" data-apply hidden { "Apply" }
                }
            }
        }
    }
}
