//! Shrinks every benchmark for `--smoke`, which tests the benchmarks and not the product's speed.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_ENABLED: AtomicBool = AtomicBool::new(false);

/// Selects the minimal sizes for the rest of the process.
pub(crate) fn enable() {
    IS_ENABLED.store(true, Ordering::Relaxed);
}

/// A count or duration that is smaller in a smoke test.
pub(crate) struct Size<T> {
    pub(crate) full: T,
    pub(crate) smoke: T,
}

impl<T> Size<T> {
    pub(crate) fn get(self) -> T {
        if IS_ENABLED.load(Ordering::Relaxed) { self.smoke } else { self.full }
    }
}
