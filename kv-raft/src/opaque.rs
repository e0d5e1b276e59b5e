//! A shared pointer that keeps the compiler from proving again and again that a large type is `Send` and `Sync`.
//!
//! rustc proves these traits field by field, and cannot reuse a proof in another `async_trait` implementation. A node's
//! state reaches openraft, RocksDB, tonic and rustls, so each service would cost seconds in every build, check and
//! lint (docs/adr/0008).

use std::borrow::Borrow;
use std::ops::Deref;
use std::sync::Arc;

/// Like `Arc<T>`, but `T` is proven to be `Send` and `Sync` only in [`Opaque::new`]. An access costs a virtual call.
pub struct Opaque<T>(Arc<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync + 'static> Opaque<T> {
    /// Moves the value to the heap.
    pub fn new(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T: Send + Sync + 'static> From<Arc<T>> for Opaque<T> {
    fn from(value: Arc<T>) -> Self {
        Self(value)
    }
}

impl<T> Clone for Opaque<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Deref for Opaque<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}
