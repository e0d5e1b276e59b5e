//! The global options, which every command accepts: connection, credentials, keyspace, consistency and output format.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::parser::ValueSource;

use crate::context::trust::SecretUse;
use crate::io::output::{Format, When};
use crate::io::values::Encoding;

/// The endpoints of the cluster that scripts/cluster starts.
const LOCAL_CLUSTER: &str = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

/// A node gives up a request after a minute at the latest.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_millis(kv_proto::limits::TIMEOUT_MS_MAX as u64);

/// Blanks around an address or a name are nobody's wish.
#[expect(clippy::unnecessary_wraps, reason = "clap takes parsers that may refuse")]
fn trimmed(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(text.trim().to_owned())
}

/// For every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// Addresses of nodes; any of them will do
    #[arg(
        long,
        global = true,
        env = "KV_ENDPOINTS",
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        hide_env_values = true,
        default_value = LOCAL_CLUSTER,
        value_parser = trimmed
    )]
    pub(crate) endpoints: Vec<String>,

    /// Id of the cluster that is meant: nodes of another one are refused, whatever their address
    #[arg(long, global = true, env = "KV_CLUSTER_ID", hide_env_values = true, value_name = "ID")]
    pub(crate) cluster_id: Option<String>,

    /// Whom to trust over TLS: a file with certificates of authorities, or fingerprints of a cluster's (sha256:...)
    #[arg(long, global = true, env = "KV_TLS_CA", hide_env_values = true, value_name = "FILE|SHA256,...", value_parser = trimmed)]
    pub(crate) tls_ca: Option<String>,

    /// The file with the cluster's secret, which grants all rights. A user, token or login overrides the variable
    #[arg(long, global = true, env = "KV_CLUSTER_SECRET_FILE", hide_env_values = true, value_name = "FILE")]
    pub(crate) cluster_secret: Option<PathBuf>,

    /// Whether the secret is also the identity.
    #[arg(skip)]
    pub(crate) secret_use: SecretUse,

    /// Whether the command is `login`, which creates the context that it names.
    #[arg(skip)]
    pub(crate) logs_in: bool,

    /// Who you are, with KV_PASSWORD_FILE; or KV_TOKEN_FILE with a key or a token alone
    #[arg(long, global = true, env = "KV_USER", hide_env_values = true, value_name = "NAME", value_parser = trimmed)]
    pub(crate) user: Option<String>,

    /// A login kept by `kvctl login`; without it the last one counts, at the endpoints that it was made for
    #[arg(long, global = true, env = "KV_CONTEXT", hide_env_values = true, value_name = "NAME", value_parser = trimmed)]
    pub(crate) context: Option<String>,

    /// The keyspace that keys belong to
    #[arg(long, short, global = true, env = "KV_KEYSPACE", hide_env_values = true, default_value = "default", value_parser = trimmed)]
    pub(crate) keyspace: String,

    /// Whether somebody chose it.
    #[arg(skip)]
    pub(crate) names_keyspace: bool,

    /// Whether this command's own line has `--keyspace`, rather than the environment or the shell's `use`.
    #[arg(skip)]
    pub(crate) has_keyspace_option: bool,

    /// Whether somebody chose the endpoints.
    #[arg(skip)]
    pub(crate) names_endpoints: bool,

    /// How long a request may take, retries included
    #[arg(long, global = true, value_name = "DURATION", default_value = "5s", value_parser = parse_timeout)]
    pub(crate) timeout: Duration,

    /// What to print: table (default) or json; get also knows value, which is its default
    #[arg(long, short, global = true, value_name = "FORMAT", hide_possible_values = true)]
    pub(crate) output: Option<Format>,

    /// What reads promise: linearizable, lease, stale[:MAX_AGE], snapshot:now or snapshot:TIMESTAMP
    #[arg(long, global = true, value_name = "PROMISE", default_value = "linearizable", value_parser = parse_promise)]
    pub(crate) consistency: Promise,

    /// How keys are written on the command line and in tables: utf8, hex or base64
    #[arg(long, global = true, value_name = "ENCODING", hide_possible_values = true, default_value = "utf8")]
    pub(crate) key_encoding: Encoding,

    /// How values are written on the command line and in tables: utf8, hex or base64
    #[arg(long, global = true, value_name = "ENCODING", hide_possible_values = true, default_value = "utf8")]
    pub(crate) value_encoding: Encoding,

    /// Name the command's reads and writes, and print that id for `kvctl explain`; below the span in TRACEPARENT, if that is set
    #[arg(long, global = true)]
    pub(crate) trace: bool,

    /// When to use colour: auto (on a terminal, unless NO_COLOR is set), always or never
    #[arg(long, global = true, value_name = "WHEN", hide_possible_values = true, default_value = "auto")]
    pub(crate) color: When,
}

impl Global {
    /// What to print where a command has no preference of its own.
    pub(crate) fn format(&self) -> Format {
        self.output.unwrap_or_default()
    }

    /// Takes from a session what this command line does not name.
    pub(crate) fn inherit(&mut self, session: &Self, matches: &clap::ArgMatches) {
        let named = |id: &str| deepest(matches).value_source(id) == Some(ValueSource::CommandLine);
        let given = self.clone();
        *self = session.clone();
        if named("endpoints") {
            self.endpoints = given.endpoints;
            self.names_endpoints = true;
        }
        if named("tls_ca") {
            self.tls_ca = given.tls_ca;
        }
        if named("cluster_secret") {
            self.cluster_secret = given.cluster_secret;
        }
        if named("user") {
            self.user = given.user;
        }
        if named("context") {
            self.context = given.context;
        }
        self.secret_use = secret_use_by_flags(matches).unwrap_or(session.secret_use);
        if named("cluster_id") {
            self.cluster_id = given.cluster_id;
        }
        self.has_keyspace_option = named("keyspace");
        if named("keyspace") {
            self.keyspace = given.keyspace;
            self.names_keyspace = true;
        }
        if named("timeout") {
            self.timeout = given.timeout;
        }
        if named("output") {
            self.output = given.output;
        }
        if named("consistency") {
            self.consistency = given.consistency;
        }
        if named("key_encoding") {
            self.key_encoding = given.key_encoding;
        }
        if named("value_encoding") {
            self.value_encoding = given.value_encoding;
        }
        self.trace |= given.trace;
        if named("color") {
            self.color = given.color;
        }
    }
}

/// None if no flag names an identity.
pub(crate) fn secret_use_by_flags(matches: &clap::ArgMatches) -> Option<SecretUse> {
    let is_flag = |id: &str| deepest(matches).value_source(id) == Some(ValueSource::CommandLine);
    if is_flag("user") || is_flag("context") {
        return Some(SecretUse::TrustOnly);
    }
    is_flag("cluster_secret").then_some(SecretUse::Identity)
}

/// Options for every command are found at the innermost one.
pub(crate) fn deepest(matches: &clap::ArgMatches) -> &clap::ArgMatches {
    matches.subcommand().map_or(matches, |(_, inner)| deepest(inner))
}

/// What a read promises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Promise {
    /// Sees every write acknowledged before.
    Linearizable,
    /// The same while clocks drift within the bound.
    Lease,
    /// At most so old; None: however old.
    Stale(Option<Duration>),
    /// The state at a commit timestamp.
    Snapshot(u64),
    /// The state of all shards at one moment, which is now.
    Now,
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = kv_proto::duration::parse(text)?;
    if timeout.is_zero() || timeout > TIMEOUT_MAX {
        return Err(format!("must be more than 0 and at most {}", humantime::format_duration(TIMEOUT_MAX)));
    }
    Ok(timeout)
}

fn parse_promise(text: &str) -> Result<Promise, String> {
    // The argument keeps its letter case, which distinguishes minutes from months.
    let (level, argument) = text.split_once(':').map_or((text, None), |(level, argument)| (level, Some(argument)));
    match (level.to_ascii_lowercase().as_str(), argument) {
        ("linearizable", None) => Ok(Promise::Linearizable),
        ("lease", None) => Ok(Promise::Lease),
        ("stale", None) => Ok(Promise::Stale(None)),
        ("stale", Some(age)) => match kv_proto::duration::parse(age) {
            Ok(age) if age.is_zero() => {
                Err("a state of age 0 is linearizable; stale alone means however old".to_owned())
            }
            Ok(age) => Ok(Promise::Stale(Some(age))),
            Err(error) => Err(error),
        },
        ("snapshot", Some(time)) if time.eq_ignore_ascii_case("now") => Ok(Promise::Now),
        ("snapshot", Some(timestamp)) => {
            timestamp.parse().map(Promise::Snapshot).map_err(|error| format!("a version as get shows it: {error}"))
        }
        _ => Err("one of linearizable, lease, stale, stale:MAX_AGE, snapshot:now, snapshot:TIMESTAMP".to_owned()),
    }
}
