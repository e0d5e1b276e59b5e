//! What lies on this machine: the folder for state, the history, and the nodes that scripts/cluster started.
//!
//! Not here: what scripts/cluster does with them (`scripts/lib/nodes.sh` writes what is read here).

use std::path::{Path, PathBuf};

/// The variable that says where the interactive mode keeps its lines.
pub(crate) const HISTORY: &str = "KVCTL_HISTORY";

/// Where the interactive mode keeps its lines; None if nowhere.
pub(crate) fn history_file() -> Option<PathBuf> {
    let named = std::env::var_os(HISTORY).filter(|file| !file.is_empty()).map(PathBuf::from);
    // Whoever knows psql or redis-cli names this file to keep nothing. Its mode would be changed if it was used as one.
    let is_off = |file: &PathBuf| file.as_os_str().eq_ignore_ascii_case("off") || file == Path::new("/dev/null");
    match named {
        Some(file) => (!is_off(&file)).then_some(file),
        None => Some(state_folder()?.join("kvctl/history")),
    }
}

/// `$XDG_STATE_HOME`; None without a home.
fn state_folder() -> Option<PathBuf> {
    folder("XDG_STATE_HOME").or_else(|| Some(folder("HOME")?.join(".local/state")))
}

/// A file of `$XDG_CONFIG_HOME`; None without a home.
pub(crate) fn config_file(name: &str) -> Option<PathBuf> {
    let folder = folder("XDG_CONFIG_HOME").or_else(|| Some(folder("HOME")?.join(".config")))?;
    Some(folder.join("kvctl").join(name))
}

/// The number that scripts/cluster knows a node by, if it started the one at this address.
pub(crate) fn script_node(address: &str) -> Option<u32> {
    let home = folder("KV_HOME").or_else(|| Some(state_folder()?.join("kv-cluster")))?;
    let folders = std::fs::read_dir(home).ok()?.flatten();
    let numbers = folders.filter_map(|entry| {
        let number = entry.file_name().to_str()?.strip_prefix("node")?.parse().ok()?;
        let arguments = std::fs::read_to_string(entry.path().join("arguments")).ok()?;
        is_listening(&arguments, address).then_some(number)
    });
    numbers.min()
}

/// Whether a node that is started with these arguments, one a line, serves the address.
fn is_listening(arguments: &str, address: &str) -> bool {
    let lines = arguments.lines();
    lines.clone().zip(lines.skip(1)).any(|(option, value)| option == "--listen" && value == address)
}

fn folder(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_known_by_the_address_it_was_started_with() {
        let arguments = "--data-dir\n/home/a/node2/data\n--listen\n127.0.0.1:7002\n--http-listen\n127.0.0.1:7102\n";
        assert!(is_listening(arguments, "127.0.0.1:7002"));
        assert!(!is_listening(arguments, "127.0.0.1:7102"));
        assert!(!is_listening(arguments, "127.0.0.1:70"));
    }
}
