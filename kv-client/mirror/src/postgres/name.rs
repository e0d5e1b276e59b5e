//! What a table is called.
//!
//! Invariants: a name is quoted wherever SQL has it, so it may hold anything.
//!
//! Not here: values, which go as parameters (table).

use std::str::FromStr;

/// A table, in a schema or where PostgreSQL looks first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableName {
    schema: Option<String>,
    table: String,
}

/// It is no name of a table.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a table is TABLE or SCHEMA.TABLE, with quotes around a name that has a dot in it")]
pub struct NoTableName;

impl TableName {
    /// Of this name, whatever is in it.
    pub fn new(table: impl Into<String>) -> Self {
        Self { schema: None, table: table.into() }
    }

    /// Another table beside it.
    pub(crate) fn beside(&self, table: &str) -> Self {
        Self { schema: self.schema.clone(), table: table.to_owned() }
    }

    /// For SQL, and for people.
    #[must_use]
    pub fn quoted(&self) -> String {
        let quoted = |name: &str| format!("\"{}\"", name.replace('"', "\"\""));
        let schema = self.schema.as_deref().map(|schema| quoted(schema) + ".").unwrap_or_default();
        schema + &quoted(&self.table)
    }
}

/// As in SQL, but that names are taken as they are written, also without quotes.
impl FromStr for TableName {
    type Err = NoTableName;

    fn from_str(text: &str) -> Result<Self, NoTableName> {
        let mut names = vec![String::new()];
        let mut is_quoted = false;
        let mut letters = text.chars().peekable();
        while let Some(letter) = letters.next() {
            let name = names.last_mut().ok_or(NoTableName)?;
            match letter {
                '"' if is_quoted && letters.next_if_eq(&'"').is_some() => name.push('"'),
                '"' => is_quoted = !is_quoted,
                '.' if !is_quoted => names.push(String::new()),
                letter => name.push(letter),
            }
        }
        if is_quoted || names.iter().any(|name| name.is_empty() || name.contains('\0')) {
            return Err(NoTableName);
        }
        let table = names.pop().ok_or(NoTableName)?;
        let schema = names.pop();
        if names.is_empty() { Ok(Self { schema, table }) } else { Err(NoTableName) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_and_quoted() {
        let quoted = |text: &str| text.parse().map(|name: TableName| name.quoted());
        assert_eq!(quoted("users"), Ok("\"users\"".to_owned()));
        assert_eq!(quoted("Shop.My users"), Ok("\"Shop\".\"My users\"".to_owned()));
        assert_eq!(quoted(r#""a.b"."c""d""#), Ok(r#""a.b"."c""d""#.to_owned()));
        assert_eq!(TableName::new("a.\"; --").quoted(), r#""a.""; --""#);
        for wrong in ["", ".a", "a.", "a.b.c", "\"a", "a\0"] {
            assert_eq!(quoted(wrong), Err(NoTableName), "{wrong:?}");
        }
    }
}
