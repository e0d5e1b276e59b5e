//! A macro that gives a program its version with the git commit.
//!
//! It is a macro because a build script belongs to a whole package: after each commit, cargo would compile the package's
//! library again. The macro affects only the file that calls it.
//!
//! Not here: how libraries learn the version (kv-proto, `program_version`).

use std::path::PathBuf;
use std::process::Command;

use proc_macro::TokenStream;

/// Expands to a string such as `0.1.1+e55afe38a1`. The variable `KV_COMMIT` replaces git's answer. Without either, or if the
/// variable is empty, the string is the release version alone.
#[proc_macro]
pub fn with_commit(_: TokenStream) -> TokenStream {
    let (commit, files) = match std::env::var("KV_COMMIT") {
        Ok(commit) => (commit, Vec::new()),
        Err(_) => checked_out().unwrap_or_default(),
    };
    let suffix = if commit.is_empty() { commit } else { format!("+{commit}") };
    // Cargo compiles the caller again when an included file or a variable that it read changes.
    let tracked: String = files.iter().map(|file| format!("const _: &[u8] = include_bytes!({file:?});")).collect();
    let code = format!(
        r#"{{ {tracked} const _: Option<&str> = option_env!("KV_COMMIT"); concat!(env!("CARGO_PKG_VERSION"), {suffix:?}) }}"#
    );
    code.parse().expect("the debug form of a string is a valid literal")
}

/// The abbreviated commit, and the files of git that change with it.
fn checked_out() -> Option<(String, Vec<String>)> {
    // The source may have been unpacked inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    // The reflog reveals the first commit on a branch whose reference was packed.
    let names = ["HEAD", "logs/HEAD", "packed-refs", "reftable/tables.list"].into_iter().chain(branch.as_deref());
    let paths = names.filter_map(|name| Some(package()?.join(git(&["rev-parse", "--git-path", name])?)));
    let files = paths.filter(|path| path.is_file()).filter_map(|path| path.into_os_string().into_string().ok());
    Some((git(&["rev-parse", "--short=10", "HEAD"])?, files.collect()))
}

/// The directory of the package that calls the macro.
fn package() -> Option<PathBuf> {
    std::env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from)
}

/// Returns git's output, or `None` if git fails or is not installed.
fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).current_dir(package()?).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
