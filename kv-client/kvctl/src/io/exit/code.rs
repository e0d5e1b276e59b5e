//! The exit codes of kvctl, which are a public interface (docs/reference/kvctl.md).
//!
//! Not here: choosing the code of an error (`exit`).

use std::process::ExitCode;

/// Exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// Success.
    Ok,
    /// A negative result: key not found, condition not met, or request refused.
    No,
    /// The command line or the request is invalid.
    Usage,
    /// Unavailable or timed out; nothing was applied.
    Unavailable,
    /// A write that may or may not be applied.
    Unknown,
    /// doctor, health or a check found problems, or an import is incomplete.
    Problems,
    /// A local file or stream could not be read or written.
    Local,
    /// Ended by Ctrl-C.
    Interrupted,
    /// Ended by SIGHUP.
    HungUp,
    /// Ended by SIGQUIT.
    Quit,
    /// Ended by SIGTERM.
    Terminated,
    /// The exit code of a child process.
    Of(u8),
}

impl Exit {
    /// Combines the exit codes of a script. The first failure wins, unless a later command has an unknown outcome or is
    /// stopped by a signal.
    pub(crate) fn then(self, next: Self) -> Self {
        if self == Self::Ok || next == Self::Unknown || next.is_signal() { next } else { self }
    }

    /// Returns the numeric exit code.
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Ok => 0,
            Self::No => 1,
            Self::Usage => 2,
            Self::Unavailable => 3,
            Self::Unknown => 4,
            Self::Problems => 5,
            Self::Local => 6,
            Self::HungUp => 129,
            Self::Interrupted => 130,
            Self::Quit => 131,
            Self::Terminated => 143,
            Self::Of(code) => code,
        }
    }

    /// Returns whether a signal stopped the command.
    pub(crate) fn is_signal(self) -> bool {
        matches!(self, Self::Interrupted | Self::HungUp | Self::Quit | Self::Terminated)
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}
