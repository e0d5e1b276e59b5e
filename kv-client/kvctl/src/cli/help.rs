//! Groups the commands by subject in `kvctl --help`, which clap cannot do itself.
//!
//! Invariants:
//! - summaries and aliases come from the clap definition;
//! - scripts can parse the list like clap's own: it is one indented block below `Commands:`, in which only command
//!   names start in the third column.

use clap::Command;

/// The heading of each group, and its commands in display order.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    (
        "KEYS AND VALUES",
        &["put", "get", "del", "incr", "cas", "ttl", "expire", "persist", "scan", "batch", "txn", "pin", "redis"],
    ),
    ("WATCHES AND COORDINATION", &["watch", "consumer", "lock", "elect", "lease"]),
    ("IMPORT AND EXPORT", &["import", "export", "mirror"]),
    ("BACKUP AND DISASTER RECOVERY", &["backup", "replicate"]),
    ("CLUSTER", &["keyspace", "node", "shard", "balance", "action", "compact", "settings", "apply", "upgrade"]),
    (
        "SECURITY",
        &[
            "login",
            "logout",
            "whoami",
            "user",
            "role",
            "api-key",
            "security",
            "tenant",
            "encryption",
            "audit",
            "cluster-secret",
        ],
    ),
    (
        "DIAGNOSTICS",
        &["status", "health", "doctor", "webhook", "capacity", "disk", "debug", "slow", "explain", "advise", "bench"],
    ),
    ("SHELL", &["shell", "completions", "man"]),
];

/// Replaces the flat list of commands in the help of `root` with the grouped one.
pub(super) fn with_groups(root: Command) -> Command {
    let header = *root.get_styles().get_header();
    let commands = command_list(&root);
    root.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {header}Commands:{header:#}\n{commands}\n\
         {header}Global options:{header:#}\n{{options}}{{after-help}}"
    ))
}

fn command_list(root: &Command) -> String {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let row =
        |command: &Command| format!("  {literal}{:width$}{literal:#}  {}\n", command.get_name(), summary(command));
    let groups = GROUPS.iter().map(|(heading, names)| {
        let rows: String = names.iter().filter_map(|name| root.find_subcommand(name)).map(row).collect();
        format!("  {:width$}  {header}{heading}{header:#}\n{rows}", "")
    });
    // The separator is indented, because an empty line would end the block.
    groups.collect::<Vec<_>>().join("  \n")
}

/// Returns a command's one-line description, followed by its visible aliases.
fn summary(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let aliases: Vec<&str> = command.get_visible_aliases().collect();
    if aliases.is_empty() { about } else { format!("{about} [alias: {}]", aliases.join(", ")) }
}
