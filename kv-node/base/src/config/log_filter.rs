//! Parses the `log` setting: a default level and `target=level` pairs, as in `info,kv_raft=debug`.
//!
//! Invariants: a filter that names a module by its path in an earlier release still selects that module.
//!
//! Not here: installing the filter (`telemetry`).

use tracing_subscriber::filter::{ParseError, Targets};

/// The released path and the current path of each module that logs and has moved. A row covers submodules too.
const MOVED_MODULES: &[(&str, &str)] = &[
    ("kv_node::controller", "kv_node::cluster::controller"),
    ("kv_node::editor", "kv_node::cluster::editor"),
    ("kv_node::host", "kv_node::cluster::host"),
    ("kv_node::membership", "kv_node::cluster::membership"),
    ("kv_node::peers", "kv_node::cluster::peers"),
    ("kv_node::lock_queue", "kv_node::contention::lock_queue"),
    ("kv_node::reservations", "kv_node::contention::reservations"),
    ("kv_node::turns", "kv_node::contention::retry_queue"),
    ("kv_node::activity", "kv_node::observe::activity"),
    ("kv_node::metrics", "kv_node::observe::metrics"),
    ("kv_node::readiness", "kv_node::observe::readiness"),
    ("kv_node::access", "kv_node::security::access"),
    ("kv_node::audit", "kv_node::security::audit"),
    ("kv_node::keyring", "kv_node::security::keyring"),
    ("kv_node::tenants", "kv_node::security::tenants"),
    ("kv_node::serve::ending", "kv_node::serve::txn::resolve"),
    ("kv_raft::data_engine::migrate", "kv_raft::data_engine::layout::migrate"),
    ("kv_raft::replica::handover", "kv_raft::replica::leader_transfer"),
    ("kv_raft::replica::sleep", "kv_raft::replica::hibernation"),
];

/// Parses a log filter.
///
/// `EnvFilter`'s syntax for spans and fields is refused: its parser panics on some input, and compiles patterns that
/// can exhaust memory.
pub(crate) fn parse(directives: &str) -> Result<Targets, String> {
    let mut targets = Vec::new();
    for directive in directives.split(',').map(str::trim).filter(|directive| !directive.is_empty()) {
        if directive.contains(['[', ']', '{', '}']) {
            return Err(format!("{directive:?} is not a level or a target, as in info,kv_raft=debug"));
        }
        targets.push(directive);
    }
    if targets.is_empty() {
        return Ok(Targets::new());
    }
    targets.join(",").parse().map(with_moved_modules).map_err(|error: ParseError| error.to_string())
}

/// Adds a directive for the current path of each module that the filter selects by its released path.
fn with_moved_modules(filter: Targets) -> Targets {
    let mut directives: Vec<_> = filter.clone().into_iter().collect();
    // The last directive for a target wins, so specific ones follow general ones, and the user's own come last.
    directives.sort_by_key(|(target, _)| target.len());
    let translated = directives.iter().flat_map(|(target, level)| current_paths(target).map(|path| (path, *level)));
    filter.with_targets(translated).with_targets(directives)
}

/// Returns the current paths of the moved modules that `target`, a path prefix, selects in earlier releases.
fn current_paths(target: &str) -> impl Iterator<Item = String> {
    MOVED_MODULES.iter().filter_map(move |(released, current)| match target.strip_prefix(released) {
        Some(submodule) => Some(format!("{current}{submodule}")),
        None => (released.starts_with(target) && !current.starts_with(target)).then(|| (*current).to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn a_released_module_path_selects_the_moved_module() {
        let logs_debug = |filter: &str, target: &str| parse(filter).unwrap().would_enable(target, &Level::DEBUG);
        for (released, current) in MOVED_MODULES {
            assert!(logs_debug(&format!("info,{released}=debug"), current), "{released}");
            assert!(!logs_debug(&format!("debug,{released}=off"), current), "{released}");
        }
        for (filter, expected) in [
            ("info,kv_node::controller=debug", true),
            ("info,kv_node::controller::run=debug", true),
            ("info,kv_node::contr=debug", true),
            ("info,kv_node::host=debug", false),
            ("kv_node=info,kv_node::cluster=debug", true),
            ("kv_node::controller::run=off,kv_node::controller=debug", false),
            ("kv_node::cluster::controller=off,kv_node::controller=debug", false),
        ] {
            assert_eq!(logs_debug(filter, "kv_node::cluster::controller::run"), expected, "{filter}");
        }
    }

    #[test]
    fn a_filter_names_levels_and_targets() {
        let filter = parse(" info, kv_raft=debug,,openraft=off").unwrap();
        for (target, level, shown) in [
            ("kv_node", Level::INFO, true),
            ("kv_node", Level::DEBUG, false),
            ("kv_raft::replica", Level::DEBUG, true),
            ("openraft::core", Level::ERROR, false),
        ] {
            assert_eq!(filter.would_enable(target, &level), shown, "{target} {level}");
        }
        assert!(!parse(" ,").unwrap().would_enable("kv_node", &Level::ERROR));
        assert!(parse("kv_raft=loud").is_err());
    }

    /// Found by fuzzing: text of which the library's larger language panicked or took all memory.
    #[test]
    fn a_filter_of_spans_and_fields_is_refused() {
        let dots = format!("kv_node[{{field={}}}]=info", ".".repeat(60));
        for text in [&dots, "w,fi,\u{a0}i[5\u{fffd}", "i,4~(\u{0}oi\u{0}[{y}],i\u{0}[{{}],oi.[{y}]", "\u{a0}i["] {
            let refused = parse(text).unwrap_err();
            assert!(refused.contains("info,kv_raft=debug"), "{refused}");
        }
    }
}
