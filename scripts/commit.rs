//! Build script of kv-node and kvctl: passes the git commit to the compiler as `KV_COMMIT`.
//!
//! The value is SemVer build metadata: `+` and the abbreviated hash. Without git it is empty, unless `KV_COMMIT` is set
//! during the build.

use std::path::Path;
use std::process::Command;

const DIGITS: &str = "--short=10";

fn main() {
    println!("cargo:rerun-if-env-changed=KV_COMMIT");
    let named = std::env::var("KV_COMMIT").ok();
    // Rerun only when the listed files change, not on every source change.
    println!("cargo:rerun-if-changed=Cargo.toml");
    let commit = named.or_else(|| {
        // The source may have been unpacked inside an unrelated repository.
        git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
        let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
        for file in ["HEAD", "packed-refs"].into_iter().chain(branch.as_deref()) {
            // Cargo treats a missing file as changed.
            if let Some(path) = git(&["rev-parse", "--git-path", file]).filter(|path| Path::new(path).exists()) {
                println!("cargo:rerun-if-changed={path}");
            }
        }
        git(&["rev-parse", DIGITS, "HEAD"])
    });
    let suffix = commit.filter(|commit| !commit.is_empty()).map(|commit| format!("+{commit}")).unwrap_or_default();
    println!("cargo:rustc-env=KV_COMMIT={suffix}");
}

/// Returns git's output, or `None` if git fails or is not installed.
fn git(arguments: &[&str]) -> Option<String> {
    let said = Command::new("git").args(arguments).output().ok().filter(|said| said.status.success())?;
    String::from_utf8(said.stdout).ok().map(|text| text.trim().to_owned())
}
