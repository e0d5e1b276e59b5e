//! Failpoints: named code locations at which tests inject a crash, a delay or an error. They need the `failpoints`
//! feature, and a program that calls `enable`.
//!
//! docs/testing/failpoints.md lists them. `kv-node-failpoints` reads them from an environment variable at startup, for
//! example `FAILPOINTS="log.write=panic;data.flush=sleep(50)"`. `kv-node` never enables them, so a local build can use the
//! same libraries for both programs.
//!
//! If `FAILPOINTS_SEEN` names a file, each failpoint appends its name to that file the first time it is reached.
//!
//! Invariants: without the feature, a failpoint compiles to nothing; until `enable`, it only reads one flag; the name is
//! recorded before the action runs.

#[cfg(feature = "failpoints")]
pub use actions::{enable, is_enabled, reach, returned_text};

/// Declares a failpoint. With an error argument, the action `return` makes the enclosing function return that error.
#[macro_export]
macro_rules! failpoint {
    ($name:literal) => {
        #[cfg(feature = "failpoints")]
        {
            if $crate::failpoint::is_enabled() {
                $crate::failpoint::reach($name, false);
            }
        }
    };
    ($name:literal, $error:expr) => {
        #[cfg(feature = "failpoints")]
        {
            if $crate::failpoint::is_enabled() && $crate::failpoint::reach($name, true) {
                return Err($error);
            }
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
            if $crate::failpoint::is_enabled()
                && let Some(text) = $crate::failpoint::returned_text($name)
            {
                assert!(!format!("{:?}", $subject).contains(&text), "failpoint {}", $name);
            }
        }
    };
}

#[cfg(feature = "failpoints")]
mod actions {
    use std::collections::BTreeSet;
    use std::ffi::OsString;
    use std::fs::OpenOptions;
    use std::io::Write as _;
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicBool, Ordering};

    use parking_lot::Mutex;

    static IS_ENABLED: AtomicBool = AtomicBool::new(false);
    static PATH: LazyLock<Option<OsString>> = LazyLock::new(|| std::env::var_os("FAILPOINTS_SEEN"));
    static NAMES: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());

    /// Activates the actions in `FAILPOINTS` until the result is dropped. Call it before any other thread starts.
    #[must_use]
    pub fn enable() -> impl Sized {
        IS_ENABLED.store(true, Ordering::Relaxed);
        fail::FailScenario::setup()
    }

    /// Whether this program has called [`enable`].
    #[inline]
    #[must_use]
    pub fn is_enabled() -> bool {
        IS_ENABLED.load(Ordering::Relaxed)
    }

    /// Runs a failpoint's action, and returns whether it is `return`. Called by the macros.
    #[cold]
    pub fn reach(name: &'static str, can_return: bool) -> bool {
        // `panic` simulates a crash, so no scope contains it.
        let _fatal = crate::panics::enter(None);
        let must_return = returned_text(name).is_some();
        assert!(can_return || !must_return, "the failpoint {name} does not support the action `return`");
        must_return
    }

    /// Runs a failpoint's action, and returns TEXT if it is `return(TEXT)`. Called by the macros.
    #[cold]
    #[must_use]
    pub fn returned_text(name: &'static str) -> Option<String> {
        record_hit(name);
        fail::eval(name, Option::unwrap_or_default)
    }

    fn record_hit(name: &'static str) {
        let Some(path) = &*PATH else { return };
        let mut names = NAMES.lock();
        if names.insert(name) {
            let file = OpenOptions::new().create(true).append(true).open(path);
            let written = file.and_then(|mut file| file.write_all(format!("{name}\n").as_bytes()));
            written.expect("the file named by FAILPOINTS_SEEN is writable");
        }
    }
}
