//! Controls the allocator that Rust and RocksDB share (`allocator.cc`).

#![allow(unsafe_code, reason = "declares C functions")]

// SAFETY: the functions have these signatures and no preconditions, and may be called from any thread.
unsafe extern "C" {
    safe fn kv_release_free_memory();
    safe fn kv_keep_free_memory(keeps: bool);
}

/// Returns the freed memory that jemalloc has cached to the system. Blocking. Does nothing with another allocator, or
/// on another system than Linux.
pub fn release_free_memory() {
    kv_release_free_memory();
}

/// Sets whether jemalloc caches freed pages, as it does at first, or returns each to the system at once. Blocking. Does
/// nothing where [`release_free_memory`] does nothing.
pub fn keep_free_memory(keeps: bool) {
    kv_keep_free_memory(keeps);
}
