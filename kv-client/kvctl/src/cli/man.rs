//! Writes the man pages of `kvctl man`.

use std::io;
use std::path::Path;

use clap::Command;

/// Writes a man page for each command. A synopsis is the usage of `--help`, because the one that `clap_mangen` derives
/// shows options without their values.
pub(super) fn write_man_pages(root: Command, directory: &Path) -> io::Result<()> {
    fn with_usage(mut command: Command) -> Command {
        let usage = command.render_usage().to_string();
        command.override_usage(usage.trim_start_matches("Usage: ").to_owned()).mut_subcommands(with_usage)
    }
    let mut root = root.disable_help_subcommand(true);
    // Gives the subcommands their full names and the global options.
    root.build();
    clap_mangen::generate_to(with_usage(root), directory)
}
