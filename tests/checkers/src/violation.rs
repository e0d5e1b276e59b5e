//! A violation of a guarantee, as a checker reports it.

use std::fmt;

/// The word that marks the message of a checker that could not decide.
pub(crate) const UNDECIDED: &str = "undecided";

/// A violated property, with a description.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violation {
    /// The name of the checker's module.
    pub property: &'static str,
    /// A one-line description that locates the violation.
    pub message: String,
}

impl Violation {
    /// Creates a violation of `property`.
    #[must_use]
    pub fn new(property: &'static str, message: impl Into<String>) -> Self {
        Self { property, message: message.into() }
    }

    /// Whether the checker could not decide if the history is valid.
    #[must_use]
    pub fn is_undecided(&self) -> bool {
        self.message.contains(UNDECIDED)
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.property, self.message)
    }
}
