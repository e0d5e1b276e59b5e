//! Makes jemalloc the allocator of the program that links this crate.
//!
//! rustc compiles the allocator's entry points in the crate that declares it. Every allocation calls them, and the
//! local build does not optimise kv-node itself (docs/adr/0008).
//!
//! May use: no layer of the node.

/// RocksDB uses jemalloc too, because the enabled crate feature replaces `malloc` itself.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
