//! Failpoints: named code locations at which tests inject a crash, a delay or an error. They need the `failpoints`
//! feature.
//!
//! docs/testing/failpoints.md lists them. `kv-node-failpoints` reads them from an environment variable at startup, for
//! example `FAILPOINTS="log.write=panic;data.flush=sleep(50)"`.
//!
//! If `FAILPOINTS_SEEN` names a file, each failpoint appends its name to that file the first time it is reached.
//!
//! Invariants: without the feature, a failpoint compiles to nothing; the name is recorded before the action runs.

#[cfg(feature = "failpoints")]
pub use noted::record_hit;

/// Declares a failpoint. With an error argument, the action `return` makes the enclosing function return that error.
#[macro_export]
macro_rules! failpoint {
    ($name:literal) => {
        #[cfg(feature = "failpoints")]
        {
            $crate::failpoint::record_hit($name);
            // `panic` simulates a crash, so no scope contains it.
            let _fatal = $crate::panics::enter(None);
            ::fail::fail_point!($name);
        }
    };
    ($name:literal, $error:expr) => {
        #[cfg(feature = "failpoints")]
        {
            $crate::failpoint::record_hit($name);
            let _fatal = $crate::panics::enter(None);
            ::fail::fail_point!($name, |_| Err($error));
        }
    };
}

/// A failpoint that simulates a bug: with the action `return(TEXT)` it panics if the `Debug` form of `$subject`
/// contains TEXT. The node treats that panic like any other in the same place.
#[macro_export]
macro_rules! panic_failpoint {
    ($name:literal, $subject:expr) => {
        #[cfg(feature = "failpoints")]
        {
            $crate::failpoint::record_hit($name);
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

    /// Records that a failpoint was reached. Called by the macros.
    pub fn record_hit(name: &'static str) {
        let Some(path) = &*PATH else { return };
        let mut names = NAMES.lock();
        if names.insert(name) {
            let file = OpenOptions::new().create(true).append(true).open(path);
            let written = file.and_then(|mut file| file.write_all(format!("{name}\n").as_bytes()));
            written.expect("the file named by FAILPOINTS_SEEN is writable");
        }
    }
}
