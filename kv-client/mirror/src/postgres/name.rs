//! Parses and quotes the names of PostgreSQL tables.
//!
//! Invariants: a name is always quoted in SQL, so it may contain any character.
//!
//! Not here: values, which are sent as parameters (`table`).

use std::str::FromStr;

/// A table's name with an optional schema. Without one, PostgreSQL's search path applies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableName {
    schema: Option<String>,
    table: String,
}

/// The error for text that is not a valid table name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a table is TABLE or SCHEMA.TABLE, with quotes around a name that has a dot in it")]
pub struct NoTableName;

impl TableName {
    /// Creates a name without a schema, taking the text literally.
    pub fn new(table: impl Into<String>) -> Self {
        Self { schema: None, table: table.into() }
    }

    /// Returns the name of another table in the same schema.
    pub(crate) fn beside(&self, table: &str) -> Self {
        Self { schema: self.schema.clone(), table: table.to_owned() }
    }

    /// Returns the quoted name, for SQL and for messages.
    #[must_use]
    pub fn quoted(&self) -> String {
        let quoted = |name: &str| format!("\"{}\"", name.replace('"', "\"\""));
        let schema = self.schema.as_deref().map(|schema| quoted(schema) + ".").unwrap_or_default();
        schema + &quoted(&self.table)
    }
}

/// Parses a name as SQL does, except that unquoted names keep their letter case.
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
