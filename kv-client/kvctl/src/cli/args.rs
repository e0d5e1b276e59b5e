//! Defines kvctl's top-level commands and parses the command line.
//!
//! Invariants: the process's arguments and each line of the interactive shell go through the same parser.
//!
//! Not here: the global options (`context::options`); the arguments and implementation of each command (`commands`).

use std::ffi::{OsStr, OsString};
use std::path::PathBuf;

use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use clap_complete::Shell;

use crate::cli::help;
use crate::commands::cluster::{action, balance, compact, keyspace, node, settings, shard, upgrade, webhook};
use crate::commands::data::{batch, cas, consumer, expiry, incr, lease, lock, pin, put_get_del, scan, txn, watch};
use crate::commands::diagnose::{advise, bench, capacity, debug, disk, doctor, slow, status};
use crate::commands::security::{
    api_key, audit, authentication, cluster_secret, encryption, login, role, tenant, user,
};
use crate::commands::transfer::{export, import, mirror, replicate};
use crate::commands::{apply, backup, redis};
use crate::context::options::{GlobalOptions, deepest, secret_use_by_flags};
use crate::context::trust;

/// Read and write keys, and administer a kv cluster.
///
/// On a terminal, kvctl without a command starts an interactive shell.
#[derive(Clone, Debug, Parser)]
#[command(name = "kvctl", version = kv_proto::program_version::current())]
#[command(max_term_width = 100, disable_help_subcommand = true, after_help = EXIT_CODES)]
#[command(mut_args = ignore_case, mut_subcommands = ignore_case_in_command)]
pub(crate) struct Cli {
    /// Options that apply to every command.
    #[command(flatten)]
    pub(crate) global: GlobalOptions,
    /// The command to run, or `None` for the interactive shell.
    #[command(subcommand)]
    pub(crate) command: Option<Command>,
}

/// Makes an option that takes one of several words accept them in any letter case.
fn ignore_case(argument: clap::Arg) -> clap::Arg {
    let is_enumerated = argument.get_action().takes_values() && !argument.get_possible_values().is_empty();
    argument.ignore_case(is_enumerated)
}

/// Applies [`ignore_case`] to the options of a command and of all its subcommands.
fn ignore_case_in_command(command: clap::Command) -> clap::Command {
    command.mut_args(ignore_case).mut_subcommands(ignore_case_in_command)
}

/// Suggests quoting: an extra argument is usually the rest of a value that contains a space.
fn with_tip(mut error: clap::Error) -> clap::Error {
    let surplus = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    if error.kind() == ErrorKind::UnknownArgument && !surplus.starts_with('-') {
        let tip = "put quotes around a value that contains spaces".to_owned();
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// Converts the typed options that select the cluster and the identity to assignments of their variables.
fn connection_variables(matches: &clap::ArgMatches) -> Vec<String> {
    let options = [
        ("context", "KV_CONTEXT"),
        ("endpoints", "KV_ENDPOINTS"),
        ("tls_ca", "KV_TLS_CA"),
        ("cluster_secret", "KV_CLUSTER_SECRET_FILE"),
        ("user", "KV_USER"),
    ];
    let typed = options.into_iter().filter(|(id, _)| matches.value_source(id) == Some(ValueSource::CommandLine));
    let assignments = typed.filter_map(|(id, variable)| {
        let values: Vec<_> =
            matches.get_raw(id)?.map(|value| kv_view::text::shell_word(&value.to_string_lossy())).collect();
        Some(format!("{variable}={}", values.join(",")))
    });
    assignments.collect()
}

impl Cli {
    /// Parses a command line that begins with the program's name.
    pub(crate) fn read(words: &[OsString]) -> Result<Self, clap::Error> {
        let mut matches = Self::with_environment().try_get_matches_from(words).map_err(|error| {
            // clap lists options set by environment variables as if they were typed. Parse again without them for an
            // accurate usage line.
            let typed = Self::typed().try_get_matches_from(words).err();
            with_tip(typed.filter(|_| error.use_stderr()).unwrap_or(error))
        })?;
        let names = |id| deepest(&matches).value_source(id) != Some(ValueSource::DefaultValue);
        let names_keyspace = names("keyspace");
        let names_endpoints = names("endpoints");
        let has_keyspace_option = deepest(&matches).value_source("keyspace") == Some(ValueSource::CommandLine);
        let secret_use = secret_use_by_flags(&matches);
        let connection_variables = connection_variables(deepest(&matches));
        let mut cli = Self::from_arg_matches_mut(&mut matches)?;
        cli.global.connection_variables = connection_variables;
        cli.global.names_keyspace = names_keyspace;
        cli.global.has_keyspace_option = has_keyspace_option;
        cli.global.names_endpoints = names_endpoints;
        if let Some(Command::Login(login)) = &mut cli.command {
            // For `login`, `--user` names the new identity, not the one to connect with.
            let user = cli.global.user.take();
            login.name = login.name.take().or(user);
            cli.global.logs_in = true;
        }
        cli.global.secret_use = secret_use.unwrap_or_else(|| trust::secret_use_by_variables(&cli.global));
        Ok(cli)
    }

    /// Returns a parser that also reads environment variables. It ignores empty ones, because container tools pass
    /// unset variables as empty.
    fn with_environment() -> clap::Command {
        let is_empty =
            |name: &OsStr| std::env::var_os(name).is_some_and(|value| value.to_string_lossy().trim().is_empty());
        help::with_groups(Self::command()).mut_args(|argument| {
            let is_unset = argument.get_env().is_some_and(is_empty);
            if is_unset { argument.env(Resettable::Reset) } else { argument }
        })
    }

    /// Returns a parser that ignores the environment.
    pub(crate) fn typed() -> clap::Command {
        help::with_groups(Self::command()).mut_args(|argument| argument.env(Resettable::Reset))
    }
}

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  negative result: key not found, condition not met, request refused,
     or action failed
  2  invalid command line or request
  3  unavailable or timed out; nothing was applied
  4  outcome unknown: the write may or may not be applied
  5  doctor, health or a check found problems; an import is incomplete
  6  a local file or stream cannot be read or written
  130  interrupted by Ctrl-C; the message says whether a write in flight
       may have been applied
  143  terminated by SIGTERM (129: SIGHUP, 131: SIGQUIT); otherwise like 130";

/// The top-level commands. Each also needs an entry in a group of the `help` module.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Command {
    /// Write a key
    Put(put_get_del::PutArgs),
    /// Read a key, or the keys with a prefix
    Get(put_get_del::GetArgs),
    /// Delete keys, a prefix or a range
    Del(put_get_del::DelArgs),
    /// Atomically add to a counter
    Incr(incr::IncrArgs),
    /// Write or delete a key if a condition holds (compare-and-set)
    Cas(cas::CasArgs),
    /// Show a key's remaining time to live (TTL)
    Ttl(expiry::KeyArgs),
    /// Set a key's TTL or expiry time
    Expire(expiry::ExpireArgs),
    /// Remove a key's TTL
    Persist(expiry::KeyArgs),
    /// List or count keys by prefix, range or pattern
    Scan(scan::ScanArgs),
    /// Run a Redis command, list Redis keys, or check compatibility
    Redis(redis::RedisArgs),
    /// Print changes to keys as they are committed
    Watch(watch::WatchArgs),
    /// Manage change stream consumer groups
    #[command(subcommand, visible_alias = "consumers")]
    Consumer(consumer::ConsumerCommand),
    /// Run a command under a distributed lock, or show the holder
    Lock(lock::LockArgs),
    /// Run a command as the elected leader, or show the leader
    Elect(lock::ElectArgs),
    /// Grant, renew and revoke leases
    #[command(subcommand, visible_alias = "leases")]
    Lease(lease::LeaseCommand),
    /// Pin a snapshot for consistent reads, or release one
    #[command(subcommand)]
    Pin(pin::PinCommand),
    /// Apply many writes from a file
    Batch(batch::BatchArgs),
    /// Export a keyspace snapshot to JSON Lines, CSV or SQLite
    Export(export::ExportArgs),
    /// Import data from a file, Redis, etcd or PostgreSQL
    ///
    /// Reads JSON Lines, CSV, SQLite, a Redis or etcd dump, a running Redis server, or a PostgreSQL table.
    Import(Box<import::ImportArgs>),
    /// Run the commands in a file as one atomic transaction
    Txn(txn::TxnArgs),
    /// Back up and restore data
    ///
    /// Backups are stored in a directory or an S3-compatible store. Archiving changes adds point-in-time recovery.
    #[command(subcommand, visible_alias = "backups")]
    Backup(backup::BackupCommand),
    /// Mirror a keyspace to a PostgreSQL table
    ///
    /// The table advances from one consistent snapshot of the keyspace to the next. The command runs until it is
    /// stopped, and resumes from the same position when restarted.
    Mirror(mirror::MirrorArgs),
    /// Replicate to a standby cluster for disaster recovery
    #[command(subcommand)]
    Replicate(replicate::ReplicateCommand),
    /// Manage keyspaces
    #[command(subcommand, visible_alias = "keyspaces")]
    Keyspace(keyspace::KeyspaceCommand),
    /// List, drain and remove nodes
    #[command(subcommand, visible_alias = "nodes")]
    Node(node::NodeCommand),
    /// Manage shards, replicas and leaders
    #[command(subcommand, visible_alias = "shards")]
    Shard(shard::ShardCommand),
    /// Show, pause or resume automatic load balancing
    #[command(subcommand)]
    Balance(balance::BalanceCommand),
    /// Track replica moves and other long actions
    #[command(subcommand, visible_alias = "actions")]
    Action(action::ActionCommand),
    /// Log in to a secure cluster and save the login
    Login(login::LoginArgs),
    /// Delete a saved login
    Logout,
    /// Show your identity and permissions
    Whoami,
    /// Manage users
    #[command(subcommand, visible_alias = "users")]
    User(user::UserCommand),
    /// Manage roles and their permissions
    #[command(subcommand, visible_alias = "roles")]
    Role(role::RoleCommand),
    /// Manage API keys
    #[command(subcommand, visible_alias = "key")]
    ApiKey(api_key::ApiKeyCommand),
    /// Show or change whether authentication is required
    #[command(subcommand)]
    Security(authentication::SecurityCommand),
    /// Manage tenants, quotas and encryption
    #[command(subcommand, visible_alias = "tenants")]
    Tenant(tenant::TenantCommand),
    /// Show encryption at rest, and manage its keys
    #[command(subcommand)]
    Encryption(encryption::EncryptionCommand),
    /// Query or verify the audit log
    #[command(subcommand)]
    Audit(audit::AuditCommand),
    /// Generate a cluster secret, or show its CA
    ClusterSecret(cluster_secret::SecretArgs),
    /// Make keyspaces, users and settings match a YAML or TOML file
    ///
    /// Also covers tenants, roles and backup schedules. Checks the whole file first, and deletes objects only with
    /// --prune.
    Apply(apply::ApplyArgs),
    /// Run or finish a rolling upgrade, or show the feature level
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Show a cluster summary and resource usage per replica
    Status(status::StatusArgs),
    /// Check whether requests can be served (exit code 0 or 5)
    Health,
    /// Diagnose problems and suggest fixes (exit code 0 or 5)
    Doctor(doctor::DoctorArgs),
    /// Show the headroom, and the nodes needed for more load
    Capacity(capacity::CapacityArgs),
    /// Show what uses the disks, by node and keyspace
    ///
    /// LIVE is current values, RETAINED is old versions within the retention, PINNED is old versions that only a
    /// snapshot keeps, and GARBAGE can be reclaimed. These four are estimates, and omit writes that are only in the LOG
    /// so far. OTHER is the rest of the data directory. A keyspace counts its replicas on all listed nodes.
    Disk(disk::DiskArgs),
    /// Reclaim disk space now (exit code 0 or 5)
    ///
    /// Nodes reclaim space by themselves. This command makes them reclaim all garbage without pauses, and shrink their
    /// logs, so requests may be slower meanwhile. It keeps retained and pinned versions, and works on read-only nodes.
    /// The exit code is 5 if a node stalls, restarts, is unavailable or runs an older build.
    Compact(compact::CompactArgs),
    /// Collect a support bundle
    #[command(subcommand)]
    Debug(debug::DebugCommand),
    /// List the slowest requests of the last hour
    Slow(slow::SlowArgs),
    /// Show where a request spent its time
    Explain(slow::ExplainArgs),
    /// Find costly queries and suggest remedies
    Advise(advise::AdviseArgs),
    /// Show settings, or change them at runtime
    Settings(settings::SettingsArgs),
    /// Send alerts to a webhook, without Prometheus
    #[command(subcommand)]
    Webhook(webhook::WebhookCommand),
    /// Measure throughput and latency under load
    Bench(Box<bench::BenchArgs>),
    /// Print a completion script for a shell
    Completions {
        /// The shell to generate the script for
        shell: Shell,
    },
    /// Write man pages into a directory
    Man {
        /// An existing directory
        directory: PathBuf,
    },
    /// Start an interactive shell with history and completion
    ///
    /// Commands, including their values, are saved in ~/.local/state/kvctl/history unless they begin with a space. Set
    /// KVCTL_HISTORY to another file, or to off.
    Shell,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::context::options::{ConsistencyArg, TIMEOUT_MAX};
    use crate::io::output::Format;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split_whitespace())
    }

    #[test]
    fn the_command_line_definition_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_command_is_in_exactly_one_help_group() {
        let root = Cli::command();
        let mut defined: Vec<&str> = root.get_subcommands().map(clap::Command::get_name).collect();
        let mut grouped: Vec<&str> = help::GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        defined.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, defined);
    }

    #[test]
    fn short_and_long_help_list_the_groups_within_80_columns() {
        for flag in ["-h", "--help"] {
            let text = Cli::read(&["kvctl".into(), flag.into()]).unwrap_err().to_string();
            let (_, list) = text.split_once("\nCommands:\n").unwrap();
            let (list, rest) = list.split_once("\n\n").unwrap();
            for (heading, names) in help::GROUPS {
                assert!(list.contains(&format!("{heading}\n  {} ", names[0])), "{list}");
                assert!(names.iter().all(|name| list.contains(&format!("\n  {name} "))), "{list}");
            }
            assert!(list.lines().all(|line| line.len() <= 80), "{list}");
            assert!(["--endpoints", "--version", "\nExit codes:\n"].iter().all(|part| rest.contains(part)), "{rest}");
        }
    }

    #[test]
    fn the_help_of_batch_and_txn_shows_a_line_of_the_file_before_the_options() {
        for (command, example) in [("batch", "put KEY VALUE"), ("txn", "get KEY")] {
            let help = Cli::typed().try_get_matches_from(["kvctl", command, "--help"]).unwrap_err().to_string();
            let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
            let (arguments, rest) = help.split_once("Global options:").unwrap();
            let (_, syntax) = rest.split_once("Each line is one").unwrap();
            assert!(arguments.contains(example) && syntax.contains(example), "{help}");
        }
    }

    #[test]
    fn old_names_are_visible_aliases() {
        for (parent, new, old, arguments) in [
            ("kvctl", "api-key", "key", "list"),
            ("kvctl security", "enable", "require", ""),
            ("kvctl security", "disable", "open", ""),
            ("kvctl tenant create", "--encrypted", "--sealed", "acme"),
            ("kvctl replicate", "switchover", "switch", "--from a:1"),
        ] {
            let parsed = |name: &str| format!("{:?}", parse(&format!("{parent} {name} {arguments}")).unwrap());
            assert_eq!(parsed(old), parsed(new));
            let help = Cli::typed().try_get_matches_from(parent.split(' ').chain(["--help"])).unwrap_err().to_string();
            assert!(help.contains(&format!("[alias: {old}]")), "{help}");
        }
    }

    #[test]
    fn no_option_panics_on_a_duration_that_overflows() {
        fn check(command: &clap::Command) {
            for option in command.get_arguments().filter(|option| option.get_action().takes_values()) {
                let value = clap::Arg::new("value").value_parser(option.get_value_parser().clone());
                let words = ["kvctl", "18446744073709551615s 1000ms"];
                let parsed = clap::Command::new("kvctl").arg(value).try_get_matches_from(words);
                let is_duration = option.get_value_names().unwrap_or_default().iter().any(|name| name == "DURATION");
                assert!(parsed.is_err() || !is_duration, "{} of {}", option.get_id(), command.get_name());
            }
            command.get_subcommands().for_each(check);
        }
        check(&Cli::command());
    }

    #[test]
    fn no_subcommand_option_shadows_a_global_option() {
        fn check(command: &clap::Command, global: &[String]) {
            for own in command.get_subcommands() {
                for argument in own.get_arguments() {
                    let id = argument.get_id().to_string();
                    assert!(!global.contains(&id), "{id} of {} would be the global one", own.get_name());
                }
                check(own, global);
            }
        }
        let command = Cli::command();
        let global: Vec<String> = command.get_arguments().map(|argument| argument.get_id().to_string()).collect();
        check(&command, &global);
    }

    #[test]
    fn enumerated_values_ignore_letter_case() {
        fn check(command: &clap::Command) {
            for option in command.get_arguments().filter(|option| option.get_action().takes_values()) {
                let is_enumerated = !option.get_possible_values().is_empty();
                assert_eq!(option.is_ignore_case_set(), is_enumerated, "{} of {}", option.get_id(), command.get_name());
            }
            command.get_subcommands().for_each(check);
        }
        check(&Cli::command());
        for line in [
            "kvctl get a -o JSON --color Never --key-encoding UTF8 --value-encoding Base64",
            "kvctl get a --consistency Linearizable",
            "kvctl get a --consistency STALE:5s",
            "kvctl get a --consistency Snapshot:NOW",
            "kvctl import a --format CSV",
            "kvctl mirror postgres://db --as JSONB",
            "kvctl backup restore a --at Latest",
            "kvctl role create a --grant READ,Write:users",
            "kvctl node drain 1 --force QUORUM",
            "kvctl node remove 1 --force Not-Drained",
            "kvctl completions Bash",
        ] {
            let parsed = |line: &str| format!("{:?}", parse(line).unwrap());
            assert_eq!(parsed(line), parsed(&line.to_lowercase()));
        }
    }

    #[test]
    fn the_local_cluster_is_the_default() {
        let cli = parse("kvctl get a --endpoints 127.0.0.1:1,127.0.0.1:2").unwrap();
        assert_eq!(cli.global.endpoints, ["127.0.0.1:1", "127.0.0.1:2"]);
        if std::env::var_os("KV_ENDPOINTS").is_none() {
            assert_eq!(parse("kvctl get a").unwrap().global.endpoints.len(), 3);
        }
    }

    #[test]
    fn options_may_stand_before_and_after_the_command() {
        for line in ["kvctl -o json -k users get a", "kvctl get a -k users -o json"] {
            let cli = parse(line).unwrap();
            assert_eq!((cli.global.keyspace.as_str(), cli.global.format()), ("users", Format::Json));
        }
    }

    #[test]
    fn consistency_is_read_with_its_argument() {
        let promises = [
            ("lease", ConsistencyArg::Lease),
            ("stale", ConsistencyArg::Stale(None)),
            ("stale:500ms", ConsistencyArg::Stale(Some(Duration::from_millis(500)))),
            ("snapshot:77", ConsistencyArg::Snapshot(77)),
            ("snapshot:now", ConsistencyArg::Now),
        ];
        for (text, promise) in promises {
            assert_eq!(parse(&format!("kvctl get a --consistency {text}")).unwrap().global.consistency, promise);
        }
        assert!(parse("kvctl get a --consistency eventual").is_err());
        assert!(parse("kvctl get a --consistency stale:soon").is_err());
        assert!(parse("kvctl get a --consistency stale:0s").is_err());
    }

    #[test]
    fn a_timeout_is_positive_and_bounded() {
        for text in ["0s", "61s", "soon"] {
            assert!(parse(&format!("kvctl get a --timeout {text}")).is_err(), "{text}");
        }
        assert_eq!(parse("kvctl get a --timeout 60s").unwrap().global.timeout, TIMEOUT_MAX);
    }

    #[test]
    fn every_command_that_the_manual_names_parses() {
        let lines = "\
            put a b|put a --value-file f|put a -|get a|get a --out f|del a b c|cas a --expect x --set y
            del --prefix a --yes|del --start a --end b --dry-run|del --end b|del --all -y|get --prefix a|incr a|incr a -5 --ttl 1m
            scan --count --match a*|scan --reverse -n 3|watch --prefix a --list|watch a --after-version 7
            cas a --absent --set y|cas a --version 7 --delete|cas a --exists --set y|scan|scan --prefix u --limit 5
            watch|watch a|watch --prefix u -n 3 --idle 1s --keys-only|watch a --from x|scan --start a --end b --keys-only --cursor abc|batch f|batch - --atomic|keyspace list
            keyspace create users --range --split m --replicas 3|keyspace create u --shards 12 --retention 1h
            keyspace delete users --yes|node list|node status|node status 2|node drain 3|node undrain 3
            node token|node token --valid 10m|node remove 3 --force not-drained|shard list|shard describe 4|shard move 4 --from 1 --to 2
            shard check 4|shard check 4 --wait 1h|shard transfer-leader 4 --to 2|shard transfer-leader 4|shard add-learner 4 --node 3
            shard promote 4 --node 3|shard change-voters 4 --nodes 1,2,3|shard remove-replica 4 --node 3 --no-wait
            action list|action list --running|action cancel 7|action wait 7|upgrade status|upgrade finish|status|status --cost --interval 10s
            export f.csv|export - --format jsonl --prefix a|export f --format sqlite --start a --end b --overwrite
            import f.csv --dry-run|import - --format tsv --from-line 7 --prefix copy/ --if-absent|import f.csv --separator ; --columns key,value
            import f.csv --key-column Email --value-column Name --encoding windows-1252|import f.db --table users --key-column id|import f.rdb --database 2|import f --format etcd
            redis LRANGE q 0 -1|redis -n 3 ZCOUNT z -inf +inf|redis show k -n 1 --limit 5|redis -n 1 keys|redis keys a*|redis check redis://h --sample 9
            import redis://h|import redis://h/1 --follow --overwrite|import redis://h --cut-over --pause 1m --incomplete|import f.rdb --typed --add
            health|doctor|completions bash|shell|login ann|logout|whoami|cluster-secret|cluster-secret --out f
            cluster-secret --show f|user list|user create ann --role admin|user create app --no-password|user update ann --password
            user update ann --add-role r --remove-role s|user delete ann|role list|role create r --grant read,write:orders:app/
            role grant r read:orders|role revoke r read|role delete r|key list|key create app --note n --expires 90d|key delete 0a
            tenant list|tenant create acme --ops 100 --bytes 1GiB --sealed|tenant update acme --ops 0|tenant rotate acme
            encryption status --wait|encryption rotate|encryption export-keys f|encryption import-keys f
            tenant erase acme --confirm acme|tenant delete acme|keyspace create k --tenant acme --audit writes --max-age 30d
            keyspace update k --audit all|keyspace update k --retention 1h|keyspace update k --split off|keyspace update k --split auto --split-size 2GiB --leader-zones a,b
            shard split 4|shard split 4 --at m --epoch 3 --no-wait|shard split 4 --dry-run|shard top|shard top users --limit 5
            shard move 4 --from 1 --to 2 --dry-run|shard add-learner 4 --node 3 --dry-run|shard promote 4 --node 3 --dry-run
            shard change-voters 4 --nodes 1,2 --dry-run|shard remove-replica 4 --node 3 --dry-run|node drain 3 --dry-run
            consumer list|consumer show mails|consumer read mails -p order/ --parts 4 -n 3 --idle 1s -- sh -c true|consumer read mails --from x
            consumer reset mails|consumer reset mails --from x|consumer delete mails
            node undrain 3 --dry-run|node remove 3 --dry-run|node set 3 --zone a --weight 0.5 --dry-run|node set 3 --zone=
            lease grant 30s --owner o|lease list|lease keep-alive 0a --once|lease revoke 0a|put a b --lease 0a
            backup create d|backup create s3://b/p --only a,b --incremental --rate 20MiB|backup create d --resume|backup list d
            backup verify d|backup verify d --backup x|backup restore d|backup restore d --backup x --only a --rename a=b --overwrite --dry-run --rate 1GB
            backup archive d --only a --interval 10s|backup restore d --at 2026-03-01T14:05:00Z|backup restore d --at 10m
            mirror postgres://u@h/d|mirror postgres://h --table s.t --as json --interval 5s
            replicate run --from a:1,b:2 --only a,b --interval 5s --conflicts overwrite --overwrite|replicate status|replicate status --only a
            replicate run --from a:1 --from-tls-ca f --from-token t|replicate switch --from-context c|replicate promote --only a --force --yes
            backup prune d --keep 30d|backup delete d x|balance plan|balance pause|balance resume|security status|audit query|audit query ann --since 1h --limit 5|audit query --key a|audit verify|security start|security require|security open";
        for line in lines.split(['|', '\n']) {
            parse(&format!("kvctl {line}")).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    #[test]
    fn contradictory_arguments_are_refused() {
        let lines = [
            "put a",
            "put a b --value-file f",
            "cas a --set y",
            "cas a --absent",
            "cas a --absent --exists --set y",
            "cas a --absent --set y --delete",
            "scan --prefix a --start b",
            "scan --limit 0",
            "scan --count --cursor c",
            "get",
            "get a --prefix b",
            "get --prefix a --out f",
            "del",
            "del --yes",
            "del a --prefix b",
            "del a --dry-run",
            "del --prefix a --end b",
            "del --all --start a",
            "incr a 1.5",
            "watch --list --from x",
            "watch --after-version 0",
            "export f --prefix a --start b",
            "import f --value-column b",
            "import f --separator ab",
            "import redis://h --pause 1m",
            "import redis://h --add --cut-over",
            "redis -n 16 PING",
            "keyspace create u --range --shards 3 --hash",
            "shard move 4 --to 2 --from x",
            "node drain",
            "node set 3",
            "node set 3 --weight 0",
            "node set 3 --weight 101",
            "node set 3 --weight nan",
            "node set 3 --weight 0.333",
            "shard top --limit 0",
            "keyspace update k",
        ];
        for line in lines {
            assert!(parse(&format!("kvctl {line}")).is_err(), "{line}");
        }
    }
}
