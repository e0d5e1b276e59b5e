//! Takes the terminal back from a job that was killed while it was in the foreground, as an interactive shell is.

use std::fs::File;

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process_group};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr, tcsetpgrp};
use uapi::c;

/// The controlling terminal before a job started.
pub(super) struct Foreground {
    terminal: File,
    group: Pid,
    modes: Termios,
}

impl Foreground {
    /// Saves the terminal's state. Returns `None` unless kvctl is in the foreground.
    pub(super) fn save() -> Option<Self> {
        let terminal = File::open("/dev/tty").ok()?;
        let group = tcgetpgrp(&terminal).ok().filter(|group| group.as_raw_nonzero().get() == uapi::getpgrp())?;
        let modes = tcgetattr(&terminal).ok()?;
        Some(Self { terminal, group, modes })
    }

    /// Restores the saved state if the current foreground process group no longer exists.
    pub(super) fn restore(self) {
        let is_abandoned =
            tcgetpgrp(&self.terminal).is_ok_and(|group| test_kill_process_group(group) == Err(Errno::SRCH));
        if is_abandoned {
            // The terminal may have been hung up.
            let _ = self.take_back();
        }
    }

    /// SIGTTOU would stop a background process that changes the terminal, so it is blocked meanwhile.
    fn take_back(&self) -> uapi::Result<()> {
        let mut blocked = uapi::empty_sig_set()?;
        let mut before = uapi::empty_sig_set()?;
        uapi::sigaddset(&mut blocked, c::SIGTTOU)?;
        uapi::pthread_sigmask(c::SIG_BLOCK, Some(&blocked), Some(&mut before))?;
        let _ = tcsetpgrp(&self.terminal, self.group);
        let _ = tcsetattr(&self.terminal, OptionalActions::Now, &self.modes);
        uapi::pthread_sigmask(c::SIG_SETMASK, Some(&before), None)
    }
}
