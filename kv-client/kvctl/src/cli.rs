//! The command line and the interactive shell: parsing, dispatch to a command, and error reporting.

pub(crate) mod run;
mod prompt;
mod shell;
mod dispatch;
mod report;
mod completion;
mod suggestions;
mod args;
mod help;
mod man;
