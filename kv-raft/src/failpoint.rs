//! Failpoints: named code locations at which tests inject a crash, a delay or an error. They need the `failpoints`
//! feature, and a program that calls `enable`.
//!
//! docs/testing/failpoints.md lists them. `kv-node-failpoints` reads them from an environment variable at startup, for
//! example `FAILPOINTS="log.write=panic;data.flush=sleep(50)"`. `kv-node` never enables them, so a local build can use the
//! same libraries for both programs.
//!
//! If `FAILPOINTS_SEEN` names a file, each failpoint appends its name to that file the first time it is reached, and
//! again after the file was emptied.
//!
//! Invariants: without the feature, a failpoint compiles to nothing; until `enable`, it only reads one flag; the name is
//! recorded before the action runs.

#[cfg(feature = "failpoints")]
pub use actions::{enable, is_enabled, reach, returned_text};

/// Declares a failpoint. With an error argument, the action `return` makes the enclosing function return that error.
/// With `await`, it is also a [`stall_point!`](crate::stall_point).
#[macro_export]
macro_rules! failpoint {
    ($name:literal, await $(, $shard:expr)?) => {
        $crate::failpoint!($name);
        $crate::stall_point!($name $(, $shard)?);
    };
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

/// A point at which the simulation may stall the task. It compiles to nothing in this build.
#[cfg(not(feature = "sim"))]
#[macro_export]
macro_rules! stall_point {
    ($name:literal $(, $shard:expr)?) => {};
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
    use std::fs::{File, OpenOptions};
    use std::io::{self, Write as _};
    use std::path::Path;
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicBool, Ordering};

    use parking_lot::Mutex;

    static IS_ENABLED: AtomicBool = AtomicBool::new(false);
    static HITS: LazyLock<Option<Mutex<HitLog>>> = LazyLock::new(|| {
        let log = HitLog::open(std::env::var_os("FAILPOINTS_SEEN")?.as_ref());
        Some(Mutex::new(log.expect("the file named by FAILPOINTS_SEEN can be opened")))
    });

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
        if let Some(hits) = &*HITS {
            hits.lock().record(name).expect("the file named by FAILPOINTS_SEEN is writable");
        }
        fail::eval(name, Option::unwrap_or_default)
    }

    /// The file that names the reached failpoints.
    struct HitLog {
        file: File,
        names: BTreeSet<&'static str>,
        /// The size of the file after the last write.
        bytes: u64,
    }

    impl HitLog {
        fn open(path: &Path) -> io::Result<Self> {
            Ok(Self {
                file: OpenOptions::new().create(true).append(true).open(path)?,
                names: BTreeSet::new(),
                bytes: 0,
            })
        }

        fn record(&mut self, name: &'static str) -> io::Result<()> {
            let bytes = self.file.metadata()?.len();
            if bytes < self.bytes {
                self.names.clear();
            }
            if self.names.insert(name) {
                let line = format!("{name}\n");
                self.file.write_all(line.as_bytes())?;
                self.bytes = bytes + line.len() as u64;
            }
            Ok(())
        }
    }

    #[test]
    fn a_failpoint_is_recorded_once_and_again_after_the_file_was_emptied() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut log = HitLog::open(file.path()).unwrap();
        for _ in 0..2 {
            ["a", "b", "a"].into_iter().try_for_each(|name| log.record(name)).unwrap();
            assert_eq!(std::fs::read_to_string(&file).unwrap(), "a\nb\n");
            std::fs::write(&file, "").unwrap();
        }
    }
}
