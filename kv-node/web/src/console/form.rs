//! Builds the console's forms. `console.js` turns the fields into a REST request, shows a preview with the old and new
//! value of each changed field, and sends the request after confirmation.
//!
//! Conventions shared with the script:
//! - A field's name is its path in the JSON body, such as `operations.0.value`, or several paths separated by spaces.
//! - An empty field is omitted, unless it has the attribute `data-before`.
//! - An unedited field with the attribute `data-kept` sends that attribute's number, at the JSON path in `data-kept-
//!   as`. For example, an unedited TTL field sends the key's original expiry time.

use maud::{Html, ToHtml, html};
use serde_json::Value;

use crate::url;

/// Renders a button that opens the form `NOUN/VERB` for the item `id`.
pub(super) fn button(label: &str, form: &str, id: impl ToString) -> Html {
    html! { button data-form={ (form) "?id=" (url::encode(id.to_string())) } { (label) } }
}

/// Renders a placeholder in a form's description, which the script fills with the value of the field `name`.
pub(super) fn chosen(name: &str) -> Html {
    html! { b data-of=(name) {} }
}

#[derive(Default)]
pub(super) struct Form {
    title: String,
    /// Method and path.
    request: String,
    description: Html,
    fields: Vec<Html>,
    has_dry_run: bool,
    is_final: bool,
    conflict: Option<&'static str>,
    command: Option<String>,
}

impl Form {
    /// Creates a form. `description` explains the effect of the change.
    pub(super) fn new(title: impl Into<String>, request: impl Into<String>, description: impl ToHtml) -> Self {
        Self { title: title.into(), request: request.into(), description: description.to_html(), ..Self::default() }
    }

    /// Makes the preview validate the request with a dry run.
    pub(super) fn dry_run(self) -> Self {
        Self { has_dry_run: true, ..self }
    }

    /// Warns that the change cannot be undone.
    pub(super) fn irreversible(self) -> Self {
        Self { is_final: true, ..self }
    }

    /// Sets the message to show if the request's condition fails.
    pub(super) fn on_conflict(self, description: &'static str) -> Self {
        Self { conflict: Some(description), ..self }
    }

    /// Sets the equivalent kvctl command, which is suggested with `--force` if a safety check refuses the change.
    pub(super) fn forced_by(self, command: String) -> Self {
        Self { command: Some(command), ..self }
    }

    pub(super) fn field(mut self, label: &str, input: Html) -> Self {
        self.fields.push(html! { label { span { (label) } (input) } });
        self
    }

    pub(super) fn fixed(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.fields.push(html! { input type="hidden" name=(name) data-type="json" value=(value.into()); });
        self
    }

    pub(super) fn required(self, label: &str, name: &str) -> Self {
        self.field(label, html! { input name=(name) required; })
    }

    pub(super) fn optional(self, label: &str, name: &str, hint: &str) -> Self {
        self.field(label, html! { input name=(name) placeholder=(hint); })
    }

    /// Adds a text field that is prefilled with the current value.
    pub(super) fn edited(self, label: &str, name: &str, before: &str) -> Self {
        self.field(label, html! { input name=(name) value=(before) data-before; })
    }

    pub(super) fn number(self, label: &str, name: &str, hint: &str) -> Self {
        self.field(
            label,
            html! { input type="number" min="0" step="any" name=(name) data-type="number" placeholder=(hint); },
        )
    }

    /// Adds a text area that takes one item per line.
    pub(super) fn list(self, label: &str, name: &str, hint: &str) -> Self {
        self.field(
            &format!("{label}, one per line"),
            html! { textarea name=(name) rows="2" data-type="lines" placeholder=(hint) {} },
        )
    }

    pub(super) fn choice<V: Into<Value>, T: ToHtml>(
        self,
        label: &str,
        name: &str,
        options: impl IntoIterator<Item = (V, T)>,
    ) -> Self {
        let options = html! { @for (value, text) in options { option value=(value.into()) { (text) } } };
        self.field(label, html! { select name=(name) data-type="json" required { (options) } })
    }

    pub(super) fn render(&self) -> Html {
        html! {
            form method="dialog" autocomplete="off" spellcheck="false" data-request=(self.request) data-dry-run[self.has_dry_run]
                data-conflict=[self.conflict] data-command=[&self.command] {
                h2 #change { (self.title) }
                fieldset { @for field in &self.fields { (field) } }
                div.preview hidden aria-live="polite" {
                    p { (self.description) @if self.is_final { " " strong { "This cannot be undone." } } }
                    div.diff {}
                    @if self.has_dry_run { p.state.good { "The dry run succeeded. Nothing has changed yet." } }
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
