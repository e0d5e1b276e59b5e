//! The global options, which every command accepts: connection, credentials, keyspace, consistency and output format.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::parser::ValueSource;

use crate::io::duration;
use crate::io::output::{ColorMode, Format};
use crate::io::values::Encoding;

/// The endpoints of the cluster that scripts/cluster starts.
const LOCAL_CLUSTER: &str = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";

/// The longest request timeout that nodes accept: one minute.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_millis(kv_proto::limits::TIMEOUT_MS_MAX as u64);

/// Removes accidental whitespace around an address or a name.
#[expect(clippy::unnecessary_wraps, reason = "clap takes parsers that may refuse")]
fn trimmed(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(text.trim().to_owned())
}

/// Options that apply to every command.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct GlobalOptions {
    /// Addresses of one or more nodes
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

    /// Expected cluster ID; nodes of any other cluster are refused
    #[arg(long, global = true, env = "KV_CLUSTER_ID", hide_env_values = true, value_name = "ID")]
    pub(crate) cluster_id: Option<String>,

    /// CA to trust for TLS: a certificate file, or fingerprints of the cluster's CA (sha256:...)
    #[arg(long, global = true, env = "KV_TLS_CA", hide_env_values = true, value_name = "FILE|SHA256,...", value_parser = trimmed)]
    pub(crate) tls_ca: Option<String>,

    /// File with the cluster secret, which grants all permissions. A user, token or login overrides the variable
    #[arg(long, global = true, env = "KV_CLUSTER_SECRET_FILE", hide_env_values = true, value_name = "FILE")]
    pub(crate) cluster_secret: Option<PathBuf>,

    /// Whether the secret is also the identity.
    #[arg(skip)]
    pub(crate) secret_use: SecretUse,

    /// Whether the command is `login`, which creates the context that it names.
    #[arg(skip)]
    pub(crate) logs_in: bool,

    /// User name, with the password in KV_PASSWORD_FILE. For an API key or token, set only KV_TOKEN_FILE
    #[arg(long, global = true, env = "KV_USER", hide_env_values = true, value_name = "NAME", value_parser = trimmed)]
    pub(crate) user: Option<String>,

    /// A login saved by `kvctl login`. Default: the most recent login, at its own endpoints
    #[arg(long, global = true, env = "KV_CONTEXT", hide_env_values = true, value_name = "NAME", value_parser = trimmed)]
    pub(crate) context: Option<String>,

    /// The keyspace to read and write
    #[arg(long, short, global = true, env = "KV_KEYSPACE", hide_env_values = true, default_value = "default", value_parser = trimmed)]
    pub(crate) keyspace: String,

    /// Whether the keyspace was set explicitly.
    #[arg(skip)]
    pub(crate) names_keyspace: bool,

    /// Whether this command's own line has `--keyspace`, rather than the environment or the shell's `use`.
    #[arg(skip)]
    pub(crate) has_keyspace_option: bool,

    /// The options on the command line that select the cluster and the identity, as `VARIABLE=VALUE` for a shell.
    #[arg(skip)]
    pub(crate) connection_variables: Vec<String>,

    /// Whether the endpoints were set explicitly.
    #[arg(skip)]
    pub(crate) names_endpoints: bool,

    /// Request timeout, including retries; at most 1m
    #[arg(long, global = true, value_name = "DURATION", default_value = "5s", value_parser = parse_timeout)]
    pub(crate) timeout: Duration,

    /// Compression of large requests and responses: zstd or off. Default: zstd for `replicate`, otherwise off
    #[arg(long, global = true, value_name = "CODEC", hide_possible_values = true)]
    pub(crate) compression: Option<CompressionArg>,

    /// Output format: table (default) or json; get also accepts value, which is its default
    #[arg(long, short, global = true, value_name = "FORMAT", hide_possible_values = true)]
    pub(crate) output: Option<Format>,

    /// Read consistency: linearizable, lease, stale[:MAX_AGE], snapshot:now or snapshot:TIMESTAMP
    #[arg(long, global = true, value_name = "LEVEL", default_value = "linearizable", value_parser = parse_consistency)]
    pub(crate) consistency: ConsistencyArg,

    /// Encoding of keys in arguments and tables: utf8, hex or base64
    #[arg(long, global = true, value_name = "ENCODING", hide_possible_values = true, default_value = "utf8")]
    pub(crate) key_encoding: Encoding,

    /// Encoding of values in arguments and tables: utf8, hex or base64
    #[arg(long, global = true, value_name = "ENCODING", hide_possible_values = true, default_value = "utf8")]
    pub(crate) value_encoding: Encoding,

    /// Trace the command's reads and writes, and print the trace ID for `kvctl explain`; TRACEPARENT sets the parent
    /// span
    #[arg(long, global = true)]
    pub(crate) trace: bool,

    /// When to use colour: auto (on a terminal, unless NO_COLOR is set), always or never
    #[arg(long, global = true, value_name = "WHEN", hide_possible_values = true, default_value = "auto")]
    pub(crate) color: ColorMode,
}

impl GlobalOptions {
    /// Returns the output format for commands that have no default of their own.
    pub(crate) fn format(&self) -> Format {
        self.output.unwrap_or_default()
    }

    /// Copies from the shell session every option that this line does not set.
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
        self.compression = given.compression.or(session.compression);
        self.trace |= given.trace;
        if named("color") {
            self.color = given.color;
        }
    }
}

/// The values of `--compression`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum CompressionArg {
    Zstd,
    Off,
}

/// How a command uses the cluster secret, if it has one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SecretUse {
    /// A flag names it, so the command acts as an operator.
    #[default]
    Identity,
    /// A variable names it, so the command acts as an operator unless the last login is for the same cluster.
    Fallback,
    /// Another identity is named, so the secret only supplies the CA.
    TrustOnly,
}

/// Returns how the flags use the cluster secret, or `None` if no flag names an identity.
pub(crate) fn secret_use_by_flags(matches: &clap::ArgMatches) -> Option<SecretUse> {
    let is_flag = |id: &str| deepest(matches).value_source(id) == Some(ValueSource::CommandLine);
    if is_flag("user") || is_flag("context") {
        return Some(SecretUse::TrustOnly);
    }
    is_flag("cluster_secret").then_some(SecretUse::Identity)
}

/// Returns the matches of the innermost subcommand, which include all global options.
pub(crate) fn deepest(matches: &clap::ArgMatches) -> &clap::ArgMatches {
    matches.subcommand().map_or(matches, |(_, inner)| deepest(inner))
}

/// The value of `--consistency`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConsistencyArg {
    /// Sees every write acknowledged before.
    Linearizable,
    /// Linearizable as long as clock drift stays within its bound.
    Lease,
    /// May be stale by this duration, or by any amount if `None`.
    Stale(Option<Duration>),
    /// The state at a commit timestamp.
    Snapshot(u64),
    /// A snapshot of all shards, taken when the command starts.
    Now,
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = duration::parse(text)?;
    if timeout.is_zero() || timeout > TIMEOUT_MAX {
        return Err(format!("must be more than 0 and at most {}", kv_proto::duration::format(TIMEOUT_MAX)));
    }
    Ok(timeout)
}

fn parse_consistency(text: &str) -> Result<ConsistencyArg, String> {
    // The argument keeps its letter case, which distinguishes minutes from months.
    let (level, argument) = text.split_once(':').map_or((text, None), |(level, argument)| (level, Some(argument)));
    match (level.to_ascii_lowercase().as_str(), argument) {
        ("linearizable", None) => Ok(ConsistencyArg::Linearizable),
        ("lease", None) => Ok(ConsistencyArg::Lease),
        ("stale", None) => Ok(ConsistencyArg::Stale(None)),
        ("stale", Some(age)) => match duration::parse(age) {
            Ok(age) if age.is_zero() => {
                Err("the maximum age must be positive: use linearizable for current data, or stale for any age"
                    .to_owned())
            }
            Ok(age) => Ok(ConsistencyArg::Stale(Some(age))),
            Err(error) => Err(error),
        },
        ("snapshot", Some(time)) if time.eq_ignore_ascii_case("now") => Ok(ConsistencyArg::Now),
        ("snapshot", Some(timestamp)) => timestamp
            .parse()
            .map(ConsistencyArg::Snapshot)
            .map_err(|error| format!("expected a version, as shown by get: {error}")),
        _ => {
            Err("expected one of linearizable, lease, stale, stale:MAX_AGE, snapshot:now, snapshot:TIMESTAMP"
                .to_owned())
        }
    }
}
