//! The errors of a configuration, each with its setting and its source.

use std::fmt;

/// An error in one setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SettingError {
    pub(super) key: String,
    origin: String,
    pub(super) what: String,
}

impl SettingError {
    pub(super) fn new(key: impl Into<String>, what: impl Into<String>) -> Self {
        Self { key: key.into(), origin: String::new(), what: what.into() }
    }

    pub(super) fn from(mut self, origin: impl Into<String>) -> Self {
        self.origin = origin.into();
        self
    }
}

/// All errors of a configuration, displayed one per line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ConfigErrors(pub(super) Vec<SettingError>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the configuration has {} error{}:", self.0.len(), if self.0.len() == 1 { "" } else { "s" })?;
        for SettingError { key, origin, what } in &self.0 {
            write!(f, "\n  {key}: {what}")?;
            if !origin.is_empty() {
                write!(f, " ({origin})")?;
            }
        }
        Ok(())
    }
}
