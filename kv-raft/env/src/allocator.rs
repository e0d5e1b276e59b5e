//! Controls the allocator that Rust and RocksDB share (`allocator.cc`).

#![allow(unsafe_code, reason = "declares a C function")]

// SAFETY: the function has this signature, no precondition, and may be called from any thread.
unsafe extern "C" {
    safe fn kv_release_free_memory();
}

/// Returns the freed memory that jemalloc has cached to the system. Blocking. Does nothing with another allocator, or
/// on another system than Linux.
pub fn release_free_memory() {
    kv_release_free_memory();
}
