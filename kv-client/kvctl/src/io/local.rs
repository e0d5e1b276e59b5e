//! Locates kvctl's local history and configuration files, and the nodes started by `scripts/cluster`.
//!
//! Not here: managing those nodes (`scripts/lib/nodes.sh` writes the files read here).

use std::path::{Path, PathBuf};

/// The environment variable that sets the shell's history file.
pub(crate) const HISTORY: &str = "KVCTL_HISTORY";

/// Returns the shell's history file, or `None` if no history is saved.
pub(crate) fn history_file() -> Option<PathBuf> {
    let named = std::env::var_os(HISTORY).filter(|file| !file.is_empty()).map(PathBuf::from);
    // Users of psql and redis-cli disable history with /dev/null. Using it as a real history file would change its
    // mode.
    let is_off = |file: &PathBuf| file.as_os_str().eq_ignore_ascii_case("off") || file == Path::new("/dev/null");
    match named {
        Some(file) => (!is_off(&file)).then_some(file),
        None => Some(state_directory()?.join("kvctl/history")),
    }
}

/// Returns `$XDG_STATE_HOME` or its default; `None` without a home directory.
fn state_directory() -> Option<PathBuf> {
    directory("XDG_STATE_HOME").or_else(|| Some(directory("HOME")?.join(".local/state")))
}

/// Returns the path of a kvctl file in `$XDG_CONFIG_HOME`; `None` without a home directory.
pub(crate) fn config_file(name: &str) -> Option<PathBuf> {
    let directory = directory("XDG_CONFIG_HOME").or_else(|| Some(directory("HOME")?.join(".config")))?;
    Some(directory.join("kvctl").join(name))
}

/// Returns the number that `scripts/cluster` gave the node at `address`, if the script started it.
pub(crate) fn script_node(address: &str) -> Option<u32> {
    let home = directory("KV_HOME").or_else(|| Some(state_directory()?.join("kv-cluster")))?;
    let directories = std::fs::read_dir(home).ok()?.flatten();
    let numbers = directories.filter_map(|entry| {
        let number = entry.file_name().to_str()?.strip_prefix("node")?.parse().ok()?;
        let arguments = std::fs::read_to_string(entry.path().join("arguments")).ok()?;
        is_listening(&arguments, address).then_some(number)
    });
    numbers.min()
}

/// Returns whether a node started with `arguments`, one per line, listens on `address`.
fn is_listening(arguments: &str, address: &str) -> bool {
    let lines = arguments.lines();
    lines.clone().zip(lines.skip(1)).any(|(option, value)| option == "--listen" && value == address)
}

fn directory(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_node_is_identified_by_the_address_it_was_started_with() {
        let arguments = "--data-dir\n/home/a/node2/data\n--listen\n127.0.0.1:7002\n--http-listen\n127.0.0.1:7102\n";
        assert!(is_listening(arguments, "127.0.0.1:7002"));
        assert!(!is_listening(arguments, "127.0.0.1:7102"));
        assert!(!is_listening(arguments, "127.0.0.1:70"));
    }
}
