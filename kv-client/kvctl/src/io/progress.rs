//! Progress bars for long operations, drawn on standard error if it is a terminal.
//!
//! Not here: measuring progress (`action`, `batch` and other commands).

use std::borrow::Cow;
use std::io::IsTerminal as _;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::io::output::Output;

/// A progress bar that is hidden if standard error is not a terminal or the output is JSON.
pub(crate) struct Progress {
    bar: ProgressBar,
}

impl Progress {
    /// Creates a bar that shows a percentage of `total`.
    pub(crate) fn share(output: &Output, total: u64) -> Self {
        Self::new(output, Some(total), "{spinner} [{bar:30}] {percent:>3} %  {elapsed}  {wide_msg}")
    }

    /// Creates a bar that shows how many bytes of a file have been read.
    pub(crate) fn bytes(output: &Output, total: u64) -> Self {
        let template = "{spinner} [{bar:30}] {percent:>3} %  {bytes}/{total_bytes}  eta {eta}  {wide_msg}";
        Self::new(output, Some(total), template)
    }

    /// Creates a spinner for work of unknown length.
    pub(crate) fn endless(output: &Output) -> Self {
        Self::new(output, None, "{spinner} {elapsed}  {wide_msg}")
    }

    /// Creates a hidden bar, for a command that writes to the terminal itself.
    pub(crate) fn none() -> Self {
        Self { bar: ProgressBar::hidden() }
    }

    fn new(output: &Output, total: Option<u64>, template: &str) -> Self {
        let visible = std::io::stderr().is_terminal() && !output.is_json();
        let target = if visible { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() };
        let bar = ProgressBar::with_draw_target(total, target);
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("=> "));
        }
        Self { bar }
    }

    /// Updates the position and the message.
    pub(crate) fn set(&self, position: u64, message: impl Into<Cow<'static, str>>) {
        self.bar.set_message(message);
        self.bar.set_position(position);
        self.bar.tick();
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
