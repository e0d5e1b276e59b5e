//! A test build of `kv-node` with failpoints: named points at which the `FAILPOINTS` variable injects a crash, delay or
//! error. See docs/testing/failpoints.md.

use std::process::ExitCode;

#[path = "../main.rs"]
mod product;

fn main() -> ExitCode {
    product::main()
}
