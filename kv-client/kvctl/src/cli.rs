//! The command line and the interactive shell: parsing, dispatch to a command, and error reporting.

pub(crate) mod run;
pub(crate) mod prompt;
pub(crate) mod shell;
pub(crate) mod completion;
pub(crate) mod suggestions;
pub(crate) mod args;
