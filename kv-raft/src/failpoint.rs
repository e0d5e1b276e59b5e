//! Named places where a build with the feature `failpoints` crashes, waits or fails on demand; nothing in any other build.
//!
//! Which there are: docs/testing/failpoints.md. They are set by the variable `FAILPOINTS` when `kv-node-failpoints` starts, as in
//! `FAILPOINTS="log.write=panic;data.flush=sleep(50)"`.
//!
//! With `FAILPOINTS_SEEN` naming a file, the name of each place that was come to is added to it, once.
//!
//! Invariants: without the feature a failpoint is no code at all; a place is in the file before anything happens at it.

#[cfg(feature = "failpoints")]
pub use noted::come_to;

/// A place by its name; with an error, the place where `return` makes the function fail with it.
#[macro_export]
macro_rules! failpoint {
    ($name:literal) => {
        #[cfg(feature = "failpoints")]
        {
            $crate::failpoint::come_to($name);
            // `panic` simulates a crash, so no scope contains it.
            let _fatal = $crate::panics::enter(None);
            ::fail::fail_point!($name);
        }
    };
    ($name:literal, $error:expr) => {
        #[cfg(feature = "failpoints")]
        {
            $crate::failpoint::come_to($name);
            let _fatal = $crate::panics::enter(None);
            ::fail::fail_point!($name, |_| Err($error));
        }
    };
}

/// A failpoint that simulates a bug: with the action `return(TEXT)` it panics if the `Debug` form of `$subject` contains TEXT.
/// The node treats that panic like any other in the same place.
#[macro_export]
macro_rules! panic_failpoint {
    ($name:literal, $subject:expr) => {
        #[cfg(feature = "failpoints")]
        {
            $crate::failpoint::come_to($name);
            let matches = |text: Option<String>| format!("{:?}", $subject).contains(&text.unwrap_or_default());
            assert!(::fail::eval($name, matches) != Some(true), "failpoint {}", $name);
        }
    };
}

#[cfg(feature = "failpoints")]
mod noted {
    use std::collections::BTreeSet;
    use std::ffi::OsString;
    use std::fs::OpenOptions;
    use std::io::Write as _;
    use std::sync::LazyLock;

    use parking_lot::Mutex;

    static PATH: LazyLock<Option<OsString>> = LazyLock::new(|| std::env::var_os("FAILPOINTS_SEEN"));
    static NAMES: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());

    /// Called by the macro at every place.
    pub fn come_to(name: &'static str) {
        let Some(path) = &*PATH else { return };
        let mut names = NAMES.lock();
        if names.insert(name) {
            let file = OpenOptions::new().create(true).append(true).open(path);
            let written = file.and_then(|mut file| file.write_all(format!("{name}\n").as_bytes()));
            written.expect("the test that named the file can be told");
        }
    }
}
