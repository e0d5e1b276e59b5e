//! Defines the node's command line and merges its configuration sources: defaults, then the file, environment variables
//! and flags. Collects all errors, each with its source.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};

use super::check::check;
use super::errors::{ConfigErrors, SettingError};
use super::file::{self, FileEntry};
use super::settings::{SETTINGS, Setting};
use super::{Config, MemoryLimit, StorageKind, container, in_memory};
use crate::version;

/// Returns the definition of the node's command line.
#[must_use]
pub fn command() -> Command {
    let file = Arg::new("config").long("config").value_name("FILE").global(true);
    let file = file.help("Configuration file (TOML, or by its extension YAML or JSON); environment variables and flags override it [env: KV_CONFIG]");
    let command = Command::new("kv-node").version(version::current()).about("Run one node of a key-value cluster");
    let dev = Arg::new("dev").long("dev").action(ArgAction::SetTrue).global(true);
    let dev = dev.help("Run a single node in memory, with gRPC, HTTP and Redis on loopback; nothing is kept");
    let command = command.subcommand_negates_reqs(true).arg(file).arg(dev);
    let command = command.subcommand(Command::new("config").about("Print the effective configuration and exit"));
    let shard = Arg::new("shard").long("shard").value_name("NUMBER").required(true);
    let shard = shard.value_parser(clap::value_parser!(u64)).help("The shard that permanently lost its quorum");
    let accept = Arg::new("accept").long("accept-data-loss").required(true).num_args(0);
    let accept = accept.help("Confirm that writes stored only on the lost replicas are lost permanently");
    let keep = Arg::new("keep-nodes").long("keep-nodes").value_name("NUMBER,...").value_delimiter(',');
    let keep = keep.value_parser(clap::value_parser!(u64)).help(
        "Surviving nodes with another voter of the shard; its other voters' nodes are excluded and cannot \
         rejoin with their old data",
    );
    let recover = Command::new(RECOVER)
        .about(
            "LAST RESORT, on a stopped node: make its replica the only voter of a shard that permanently lost its \
         quorum",
        )
        .arg(shard)
        .arg(accept)
        .arg(keep);
    let command = command.subcommand(recover_all()).subcommand(recover);
    let shell = Arg::new("shell").value_name("SHELL").required(true).help("The shell to generate the script for");
    let shell = shell.value_parser(clap::value_parser!(clap_complete::Shell));
    let command =
        command.subcommand(Command::new("completions").about("Print a completion script for a shell").arg(shell));
    let directory = Arg::new("directory").value_name("DIRECTORY").required(true).help("An existing directory");
    let directory = directory.value_parser(clap::value_parser!(PathBuf));
    let command = command.subcommand(Command::new("man").about("Write man pages into a directory").arg(directory));
    // clap needs names that live as long as the process.
    static FLAGS: LazyLock<Vec<String>> = LazyLock::new(|| SETTINGS.iter().map(|setting| setting.flag()).collect());
    command.args(SETTINGS.iter().zip(FLAGS.iter()).map(|(setting, flag)| argument(setting, flag)))
}

fn recover_all() -> Command {
    let switch = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
    let list = |name: &'static str| Arg::new(name).long(name).value_delimiter(',').action(ArgAction::Append);
    let lost = list("lost-nodes").value_name("NUMBER,...").value_parser(clap::value_parser!(u64));
    let reports = list("reports").value_name("FILE,...").value_parser(clap::value_parser!(PathBuf));
    let print = switch("print-report").conflicts_with_all(["dry-run", "accept-data-loss", "reports"]);
    Command::new(RECOVER_ALL)
        .about("LAST RESORT, on stopped survivors: recover all shards that permanently lost their quorum")
        .arg(lost.help("The permanently lost nodes; they cannot rejoin with their old data"))
        .arg(switch("dry-run").help("Only show the plan and what may be lost"))
        .arg(switch("accept-data-loss").help("Carry out the plan without asking"))
        .arg(print.help("With several survivors: print what this node holds, for --reports"))
        .arg(reports.help("With several survivors: the reports of all of them, including this node's"))
}

fn argument(setting: &Setting, flag: &'static str) -> Arg {
    let shown = (setting.show)(&Config::default());
    let default = if shown.is_empty() { String::new() } else { format!(" [default: {shown}]") };
    let help = format!("{}{default} [env: {}]", setting.help, setting.variable());
    let argument = Arg::new(setting.key).long(flag).value_name(setting.value).help(help).global(true);
    if setting.switch {
        argument.num_args(0..=1).default_missing_value("true").require_equals(true)
    } else {
        argument.action(ArgAction::Set)
    }
}

/// Name of the subcommand that recovers a shard from a permanent loss of quorum.
pub const RECOVER: &str = "unsafe-recover-shard";

/// Name of the subcommand that recovers all shards from a permanent loss of quorum.
pub const RECOVER_ALL: &str = "unsafe-recover";

/// The subcommand given, if any, with its arguments.
#[must_use]
pub fn subcommand_of(matches: &ArgMatches) -> Option<(&str, &ArgMatches)> {
    matches.subcommand()
}

/// Merges and validates the configuration sources. `variable` looks up an environment variable.
pub fn load(matches: &ArgMatches, variable: impl Fn(&str) -> Option<String>) -> Result<Config, ConfigErrors> {
    load_with_warnings(matches, variable).map(|(config, _)| config)
}

/// Like [`load`], but also returns warnings about the effective values, to be logged once logging has started.
pub fn load_with_warnings(
    matches: &ArgMatches,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<(Config, Vec<String>), ConfigErrors> {
    // Container runtimes and service managers pass unset variables as empty ones.
    let variable = |name: &str| variable(name).map(|text| text.trim().to_owned()).filter(|text| !text.is_empty());
    let mut config = Config::default();
    let mut errors = Vec::new();
    let is_dev = matches.get_flag("dev");
    if is_dev {
        in_memory::set_dev_defaults(&mut config);
    }
    let mut warnings = BTreeMap::new();
    let mut explicit = BTreeSet::new();
    let mut set = |setting: &Setting, text: &str| {
        explicit.insert(setting.key);
        warnings.insert(setting.key, setting.warning(text));
        (setting.set)(&mut config, text)
    };

    // The file and line of each effective value that comes from the file.
    let mut locations = BTreeMap::new();
    let given = matches.try_get_one::<String>("config").ok().flatten().cloned();
    if let Some(path) = given.or_else(|| variable("KV_CONFIG")) {
        match file::read(Path::new(&path)) {
            Ok(entries) => {
                for FileEntry { key, line, value } in entries {
                    let location = format!("{path} line {line}");
                    if let Err(what) = value.and_then(|(setting, text)| set(setting, &text)) {
                        errors.push(SettingError::new(&key, what).from(&location));
                    }
                    locations.insert(key, location);
                }
            }
            Err(what) => errors.push(SettingError::new("config", what)),
        }
    }
    for setting in SETTINGS {
        let name = setting.variable();
        let from_variable = variable(&name).map(|text| (text, name));
        let from_flag = flag_value(matches, setting.key).map(|text| (text, format!("--{}", setting.flag())));
        for (text, origin) in from_variable.into_iter().chain(from_flag) {
            locations.remove(setting.key);
            if let Err(what) = set(setting, &text) {
                errors.push(SettingError::new(setting.key, what).from(origin));
            }
        }
    }
    // A file or variable that was meant for a durable node must not make `--dev` open that node's data.
    if is_dev && flag_value(matches, "storage").is_none() {
        config.storage = StorageKind::Memory;
    }
    config.memory_limit = MemoryLimit::of_process();
    warnings.insert("data_dir", in_memory::imply_settings(&mut config));
    warnings.insert("log_bytes_held_grows", imply_log_growth(&mut config, &explicit));
    warnings.insert("memory_budget", config.memory_warning());
    warnings.insert("request_bytes_max", config.shares_warning());
    config.container = variable(container::VARIABLE).unwrap_or_default();
    let refusal = container::imply_settings(&mut config, &explicit);
    let follows_advertise = imply_advertised(&mut config);
    // A value that failed to parse kept its default, so validating it would report spurious errors.
    let unread: Vec<String> = errors.iter().map(|error| error.key.clone()).collect();
    // If the file could not be read, any setting may be missing.
    let is_known = !unread.iter().any(|key| key == "config");
    // An address that follows from `advertise` would only repeat the error of that setting.
    let is_repeated = |error: &SettingError| follows_advertise && error.key == "http_advertise";
    let found = check(&config).into_iter().chain(refusal);
    for error in found.filter(|error| is_known && !unread.contains(&error.key) && !is_repeated(error)) {
        let location = locations.get(&error.key).cloned().unwrap_or_default();
        errors.push(error.from(location));
    }
    if errors.is_empty() { Ok((config, warnings.into_values().flatten().collect())) } else { Err(ConfigErrors(errors)) }
}

/// Fills in the advertised addresses. Returns whether `http_advertise` takes its host from `advertise`.
fn imply_advertised(config: &mut Config) -> bool {
    if config.advertise.is_empty() {
        config.advertise = config.listen.to_string();
    }
    let follows_advertise = config.http_advertise.is_empty() && config.http_listen.ip().is_unspecified();
    if follows_advertise {
        let host = config.advertise.rsplit_once(':').map_or("", |(host, _)| host);
        config.http_advertise = format!("{host}:{}", config.http_listen.port());
    } else if config.http_advertise.is_empty() {
        config.http_advertise = config.http_listen.to_string();
    }
    follows_advertise
}

/// Makes an explicit `log_bytes_held` a strict limit, even if it equals the default. A printed configuration sets both
/// keys, and so keeps the growth. Returns a warning if an explicit `log_bytes_held_grows` is ignored.
fn imply_log_growth(config: &mut Config, explicit: &BTreeSet<&str>) -> Option<String> {
    let is_requested = explicit.contains("log_bytes_held_grows") && config.log_bytes_held_grows;
    config.log_bytes_held_grows =
        config.log_bytes_held_grows() && (is_requested || !explicit.contains("log_bytes_held"));
    (is_requested && !config.log_bytes_held_grows)
        .then(|| "log_bytes_held_grows: is ignored, because only the default log_bytes_held can grow".to_owned())
}

fn flag_value(matches: &ArgMatches, key: &str) -> Option<String> {
    let given = matches.value_source(key) == Some(ValueSource::CommandLine);
    given.then(|| matches.get_one::<String>(key).cloned()).flatten()
}

/// Formats the configuration as a TOML file that reproduces it.
#[must_use]
pub fn print(config: &Config) -> String {
    let line = |setting: &Setting| {
        let value = (setting.show)(config);
        // A u64 may exceed TOML's integer range, and is quoted then.
        let bare = !setting.quoted && (value.parse::<i64>().is_ok() || value.parse::<bool>().is_ok());
        let value = if bare { value } else { toml::Value::String(value).to_string() };
        format!("# {}\n{} = {value}\n", setting.help, setting.key)
    };
    SETTINGS.iter().map(line).collect()
}
