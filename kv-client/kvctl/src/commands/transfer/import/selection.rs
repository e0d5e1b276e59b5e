//! The options that select the columns or JSON fields of an import, and the warnings about those that are not used.
//!
//! Invariants: in a table of another program, `ttl` or `expires_at` may be ordinary data, such as the TTL of a DNS
//! record. With `--key-column`, such a column therefore makes keys expire only if `--expiry-column` names it.
//!
//! Not here: reading the cells (`columns`, `json_entry`), the notations of an expiry (`io::expiry_fields`).

use super::record::Sink;
use crate::io::expiry_fields::{EXPORTED_FIELD, ExpiryField, ExpiryFormat, FIELDS};
use crate::io::ignored::IgnoredNames;
use crate::io::values;

/// Maximum length of a list of column names in an error message.
const NAMES_CHARS_MAX: usize = 200;

/// The options that select the columns of keys, values and expiry times.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct ColumnArgs {
    /// The column or JSON field that holds the keys
    #[arg(long, value_name = "NAME")]
    pub(super) key_column: Option<String>,
    /// The column or JSON field that holds the values. Default with --key-column: the whole row, as a JSON object
    #[arg(long, value_name = "NAME", requires = "key_column")]
    pub(super) value_column: Option<String>,
    /// The column or JSON field that holds each key's TTL or expiry time. Default without --key-column: `ttl`,
    /// `ttl_ms`, `expires_at` or `expires_ms`
    #[arg(long, value_name = "NAME")]
    pub(super) expiry_column: Option<String>,
    /// The notation of --expiry-column. Default: inferred from its name
    #[arg(long, value_name = "FORMAT", requires = "expiry_column")]
    pub(super) expiry_format: Option<ExpiryFormat>,
    /// Write keys that do not expire, whatever the columns say
    #[arg(long, conflicts_with = "expiry_column")]
    pub(super) no_expiry: bool,
}

impl ColumnArgs {
    /// Returns whether the whole row is the value.
    pub(super) fn takes_rows(&self) -> bool {
        self.key_column.is_some() && self.value_column.is_none()
    }

    /// Returns the expiry option that the command line has.
    pub(super) fn expiry_option(&self) -> Option<&'static str> {
        self.expiry_column.as_ref().map(|_| "--expiry-column").or(self.no_expiry.then_some("--no-expiry"))
    }

    /// Returns the columns that make a key expire, if the source has them.
    pub(super) fn expiry_fields(&self) -> Result<Vec<ExpiryField<'_>>, String> {
        if let Some(name) = &self.expiry_column {
            let format = self.expiry_format.or_else(|| known_expiry_field(name).map(|(_, format)| format));
            let unknown = || format!("the notation of the column {name} is not known: set --expiry-format");
            return Ok(vec![(name.trim(), format.ok_or_else(unknown)?)]);
        }
        if self.no_expiry || self.takes_rows() {
            return Ok(Vec::new());
        }
        Ok(if self.key_column.is_some() { vec![EXPORTED_FIELD] } else { FIELDS.to_vec() })
    }
}

/// Adds the options that resolve it to the error for an invalid TTL or expiry time.
pub(super) fn with_expiry_hint(why: String) -> String {
    why + " (--expiry-column with --expiry-format reads other notations, and --no-expiry ignores the column)"
}

/// Compares names without case and punctuation, so that `Expires ms` matches `expires_ms`.
pub(super) fn is_alike(one: &str, other: &str) -> bool {
    fn folded(name: &str) -> impl Iterator<Item = char> {
        name.chars().filter(|character| character.is_alphanumeric()).flat_map(char::to_lowercase)
    }
    folded(one).eq(folded(other))
}

fn known_expiry_field(name: &str) -> Option<ExpiryField<'static>> {
    FIELDS.into_iter().find(|(known, _)| is_alike(name, known))
}

/// Lists the names that a source has, for an error about a missing one.
pub(super) fn list_names<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let named: Vec<&str> = names.filter(|name| !name.is_empty()).collect();
    values::shorten(&values::show(named.join(", ").as_bytes()), NAMES_CHARS_MAX)
}

/// Warns once about each column or field that supplies neither the key, nor the value, nor the expiry time.
pub(super) struct UnusedNames<'a> {
    chosen: &'a ColumnArgs,
    /// `column` or `field`.
    noun: &'static str,
    ignored: IgnoredNames,
    /// The expiry fields for which `--expiry-column` was suggested, each with its spelling in the source.
    suggested: Vec<(&'static str, String)>,
}

impl<'a> UnusedNames<'a> {
    /// Starts with no name reported. `noun` is `column` or `field`.
    pub(super) fn new(chosen: &'a ColumnArgs, noun: &'static str) -> Self {
        Self { chosen, noun, ignored: IgnoredNames::default(), suggested: Vec::new() }
    }

    /// Warns about those of the names that are new.
    pub(super) fn report<'n>(&mut self, names: impl IntoIterator<Item = &'n str>, sink: &mut Sink) {
        let noun = self.noun;
        for name in names {
            let is_suggested = self.suggested.iter().any(|(_, suggested)| suggested == name);
            if self.chosen.expiry_option().is_none()
                && let Some((known, _)) = known_expiry_field(name)
                && self.suggested.iter().all(|(other, _)| *other != known)
            {
                self.suggested.push((known, name.to_owned()));
                let fate = if self.chosen.takes_rows() { "stays in the value" } else { "is ignored" };
                let name = list_names([name].into_iter());
                sink.warn(&format!(
                    "the {noun} {name} {fate} and does not make keys expire: pass --expiry-column {name} if it should, \
                     or --no-expiry"
                ));
            } else if !is_suggested && !self.chosen.takes_rows() {
                self.ignored.add([name]);
            }
        }
        if let Some(warning) = self.ignored.take_warning(noun) {
            sink.warn(&warning);
        }
    }
}
