//! Exit codes, and the error type of all commands, which says what failed, why, and what to do.
//!
//! Invariants:
//! - a failed write exits with a code that means "not applied" only if that outcome is certain;
//! - the exit codes are a public interface (docs/reference/kvctl.md).
//!
//! Not here: the errors exchanged between client and node (`kv_proto::errors`).

mod code;

use std::fmt;
use std::path::Path;

use kv_client::connection::{CallError, ConnectionError};
use kv_proto::errors::{Explained, Outcome, ServiceError};
use kv_proto::words::limit;
use serde_json::{Map, Value, json};
use tonic::Code;

pub(crate) use self::code::Exit;
use crate::io::json::document;
use crate::io::local;
use crate::io::style::{Style, Tone};

/// The reason of a failure that is not printed.
const CLOSED_PIPE: &str = "CLOSED_PIPE";

/// Why no node served a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unserved {
    /// No connection could be made.
    Unreachable,
    /// The server is no kv node.
    NotANode,
    /// The server does not know the RPC.
    OlderBuild,
}

impl Unserved {
    fn of(error: &ServiceError) -> Option<Self> {
        let ServiceError::Foreign { code, message } = error else { return None };
        if *code == Code::Unimplemented {
            // gRPC servers report an unknown RPC without a message.
            return Some(if message.is_empty() { Self::OlderBuild } else { Self::NotANode });
        }
        (*code == Code::Unavailable).then_some(Self::Unreachable)
    }

    fn hint(self) -> &'static str {
        match self {
            Self::Unreachable => "check that the nodes are running and that --endpoints or KV_ENDPOINTS names them",
            Self::NotANode => "no kv node serves gRPC at that address: check --endpoints (the HTTP port is different)",
            Self::OlderBuild => "the server is an older build or not a kv node: upgrade it, or check --endpoints",
        }
    }
}

/// Why a node denied access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Denial {
    /// The command has no valid credentials.
    Unauthenticated,
    /// The user lacks a permission.
    Forbidden,
}

impl Denial {
    fn of(error: &ServiceError) -> Option<Self> {
        if matches!(error, ServiceError::Unauthenticated { .. }) {
            return Some(Self::Unauthenticated);
        }
        matches!(error, ServiceError::PermissionDenied { .. }).then_some(Self::Forbidden)
    }
}

/// The error of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The exit code.
    pub(crate) exit: Exit,
    /// The failed operation, such as "put" or "drain node 3"; empty if the message names it.
    doing: String,
    /// The cause.
    message: String,
    /// A machine-readable reason, from the node or from kvctl.
    reason: Box<str>,
    /// For a write, whether it may have been applied.
    outcome: Option<Outcome>,
    /// The hint for the user; empty if there is none.
    advice: String,
    /// The cause that the hint is about, if no node served the call.
    unserved: Option<Unserved>,
    /// The cause, if a node denied access.
    denial: Option<Denial>,
    /// Additional fields of the JSON error.
    details: Box<Map<String, Value>>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.doing.is_empty() {
            f.write_str(&self.message)
        } else {
            write!(f, "{} failed: {}", self.doing, self.message)
        }
    }
}

impl Failure {
    fn new(exit: Exit, reason: &str, message: impl Into<String>) -> Self {
        Self {
            exit,
            doing: String::new(),
            message: message.into(),
            reason: reason.into(),
            outcome: None,
            advice: String::new(),
            unserved: None,
            denial: None,
            details: Box::default(),
        }
    }

    /// Sets additional fields for the JSON error.
    pub(crate) fn with_details(self, details: Map<String, Value>) -> Self {
        Self { details: details.into(), ..self }
    }

    /// Creates a failure for an invalid command line.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, "USAGE", message)
    }

    /// Creates a failure for a local I/O error.
    pub(crate) fn local(verb: &str, file: &Path, error: &std::io::Error) -> Self {
        let reason = if error.kind() == std::io::ErrorKind::BrokenPipe { CLOSED_PIPE } else { "LOCAL" };
        Self::new(Exit::Local, reason, format!("cannot {verb} {}: {error}", file.display()))
    }

    /// Returns whether the reader closed the output, as `head` does. Such a failure is not printed.
    pub(crate) fn is_closed_pipe(&self) -> bool {
        *self.reason == *CLOSED_PIPE
    }

    /// Creates a failure for a negative result, with exit code 1.
    pub(crate) fn no(reason: &str, message: impl Into<String>) -> Self {
        Self::new(Exit::No, reason, message)
    }

    /// Creates a failure for an unreachable or slow cluster, where nothing was applied.
    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Exit::Unavailable, "UNAVAILABLE", message)
    }

    /// Returns whether authentication or authorization failed.
    pub(crate) fn is_access_denied(&self) -> bool {
        self.denial.is_some()
    }

    /// Returns whether the command has no valid credentials.
    pub(crate) fn is_unauthenticated(&self) -> bool {
        self.denial == Some(Denial::Unauthenticated)
    }

    /// Creates a failure for Ctrl-C.
    pub(crate) fn interrupted(message: impl Into<String>) -> Self {
        Self::new(Exit::Interrupted, "INTERRUPTED", message)
    }

    /// Creates a failure for Ctrl-C while a write was in flight.
    pub(crate) fn interrupted_write(doing: &str) -> Self {
        let failure = Self::interrupted("interrupted before the response arrived").with_outcome(Outcome::Unknown);
        failure.ending(Exit::Interrupted).doing(doing)
    }

    /// Replaces the exit code.
    pub(crate) fn ending(self, exit: Exit) -> Self {
        Self { exit, ..self }
    }

    /// Prefixes the message with a location, such as a file name and line number.
    pub(crate) fn at(self, location: &str) -> Self {
        Self { message: format!("{location}: {self}"), doing: String::new(), ..self }
    }

    /// Converts the error of a read, whose outcome is never unknown.
    fn read(error: &ServiceError) -> Self {
        let mut failure = Self::service(error);
        if failure.exit == Exit::Unknown {
            failure.exit = Exit::Unavailable;
        }
        failure
    }

    /// Converts the error of a write.
    fn write(error: &ServiceError, outcome: Outcome) -> Self {
        Self::service(error).with_outcome(outcome)
    }

    fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.outcome = Some(outcome);
        match outcome {
            Outcome::Unknown => {
                self.exit = Exit::Unknown;
                if !self.is_unimplemented() {
                    return self
                        .advise("check before retrying: the write may already be applied, or may be applied shortly");
                }
            }
            Outcome::NotApplied if self.exit == Exit::Unknown => self.exit = Exit::Unavailable,
            Outcome::NotApplied => {}
        }
        self
    }

    pub(crate) fn service(error: &ServiceError) -> Self {
        let exit = exit_of(error);
        let reason = if error.reason().is_empty() { "FOREIGN" } else { error.reason() };
        Self { denial: Denial::of(error), ..Self::new(exit, reason, message_of(error)).advise_on(error) }
    }

    fn advise_on(self, error: &ServiceError) -> Self {
        Self { unserved: Unserved::of(error), ..self.advise(advice_of(error)) }
    }

    /// Returns whether the server does not implement the RPC.
    fn is_unimplemented(&self) -> bool {
        matches!(self.unserved, Some(Unserved::NotANode | Unserved::OlderBuild))
    }

    /// Explains a call that a node of an earlier release lacks: `what`, in the plural, need this feature level.
    pub(crate) fn needing_level(self, what: &str, level: u32) -> Self {
        if self.unserved != Some(Unserved::OlderBuild) {
            return self;
        }
        Self::no("REFUSED", upgrade_needed(what, level)).doing(self.doing)
    }

    /// Includes the underlying cause, if the node sent one.
    fn because(mut self, explained: &Explained) -> Self {
        if !explained.cause.is_empty() {
            self.message = explained.to_string();
        }
        self
    }

    /// Names the failed operation, truncated so that a long key does not hide the cause.
    pub(crate) fn doing(mut self, doing: impl Into<String>) -> Self {
        self.doing = doing.into();
        if let Some((cut, _)) = self.doing.char_indices().nth(OPERATION_CHARS_MAX) {
            self.doing.truncate(cut);
            self.doing.push('…');
        }
        self
    }

    /// Sets the hint.
    pub(crate) fn advise(self, advice: impl Into<String>) -> Self {
        Self { advice: advice.into(), unserved: None, ..self }
    }

    /// Sets the hint unless there already is one.
    pub(crate) fn or_advise(self, advice: &str) -> Self {
        if self.advice.is_empty() { self.advise(advice) } else { self }
    }

    /// Returns whether this is the hint.
    pub(crate) fn advises(&self, advice: &str) -> bool {
        self.advice == advice
    }

    /// Returns the cause without the operation's name.
    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    /// Suggests `scripts/cluster up` if that script started the unreachable endpoints.
    pub(crate) fn near(self, endpoints: &[String]) -> Self {
        let is_of_script = |endpoint: &String| local::script_node(endpoint).is_some();
        if self.unserved == Some(Unserved::Unreachable) && endpoints.iter().any(is_of_script) {
            return self.advise("scripts/cluster started these nodes: scripts/cluster up starts them again");
        }
        self
    }

    /// Formats the failure as text.
    pub(crate) fn render(&self, style: Style) -> String {
        let mut lines = vec![format!("{} {self}", style.paint("error:", Tone::Bad))];
        match self.outcome {
            Some(Outcome::Unknown) => {
                lines.push("  the outcome is UNKNOWN: the write may or may not be applied".into())
            }
            Some(Outcome::NotApplied) if self.exit == Exit::Unavailable || self.is_unimplemented() => {
                lines.push("  nothing was applied".into())
            }
            Some(Outcome::NotApplied) | None => {}
        }
        if !self.advice.is_empty() {
            lines.push(format!("  {} {}", style.paint("hint:", Tone::Strong), self.advice));
        }
        lines.join("\n")
    }

    /// Formats the failure as a JSON document.
    pub(crate) fn json(&self) -> Value {
        let mut error = json!({
            "exit_code": self.exit.code(),
            "reason": self.reason,
            "message": self.to_string(),
        });
        if let Value::Object(fields) = &mut error {
            fields.extend(self.details.as_ref().clone());
            if let Some(outcome) = self.outcome {
                fields.insert("outcome".into(), outcome.to_string().into());
            }
            if !self.advice.is_empty() {
                fields.insert("hint".into(), self.advice.clone().into());
            }
        }
        document(json!({ "error": error }))
    }
}

/// Returns the message for features, `what` in the plural, that the cluster gets only with an upgrade.
pub(crate) fn upgrade_needed(what: &str, level: u32) -> String {
    format!("{what} require feature level {level}: upgrade every node, and run `kvctl upgrade finish`")
}

/// Converts client errors to command failures. `doing` names the failed operation.
pub(crate) trait Explain {
    /// Converts the error of a read.
    fn read(&self, doing: &str) -> Failure;
    /// Converts the error of a write, including its outcome.
    fn write(&self, doing: &str) -> Failure;
}

impl Explain for kv_client::Error {
    fn read(&self, doing: &str) -> Failure {
        match self {
            Self::Service { error, .. } => Failure::read(&error.latest().error).because(&error.latest()),
            Self::Connection { .. } | Self::DeadlineExceeded { .. } | Self::Usage { .. } => client_failure(self),
        }
        .doing(doing)
    }

    fn write(&self, doing: &str) -> Failure {
        match self {
            Self::Service { error, outcome, .. } => {
                Failure::write(&error.latest().error, *outcome).because(&error.latest())
            }
            Self::Connection { outcome, .. } | Self::DeadlineExceeded { outcome, .. } => {
                client_failure(self).with_outcome(*outcome)
            }
            Self::Usage { .. } => client_failure(self),
        }
        .doing(doing)
    }
}

/// Returns whether the error may end by itself, such as a lost connection or an election.
pub(crate) fn is_transient(error: &kv_client::Error) -> bool {
    error.service().is_none_or(|error| {
        error.retry_after().is_some() || matches!(error, kv_client::ServiceError::DeadlineExceeded { .. })
    })
}

/// Converts an error that arose in the client: a usage error, connection failure or timeout.
fn client_failure(error: &kv_client::Error) -> Failure {
    if let kv_client::Error::Usage { why } = error {
        return Failure::usage(why);
    }
    let failure = Failure::unavailable(match error {
        kv_client::Error::Connection { error, .. } => connection_message(error),
        kv_client::Error::DeadlineExceeded { timeout, last, .. } => {
            let timeout = limit(*timeout);
            match last.as_deref() {
                Some(CallError::Connection(ConnectionError::TimedOut { address, .. })) => {
                    format!("no response within {timeout} from {address}")
                }
                Some(CallError::Connection(error)) => {
                    format!("no response within {timeout}: {}", connection_message(error))
                }
                Some(CallError::Service(error)) => format!("timed out after {timeout}: {error}"),
                // Only a transaction can time out without a failed call.
                None => format!("timed out after {timeout}: every attempt conflicted with another write"),
            }
        }
        kv_client::Error::Service { .. } | kv_client::Error::Usage { .. } => error.to_string(),
    });
    let last = connection_error(error);
    match error.service() {
        Some(service) => failure.advise_on(&service.latest().error),
        None if last.is_some_and(|error| error.is_certificate_rejected() || error.needs_tls()) => {
            failure.advise(UNTRUSTED_HINT)
        }
        // A timeout is no evidence that a node is down.
        None if matches!(last, None | Some(ConnectionError::TimedOut { .. })) => failure.advise(SLOW_HINT),
        None => Failure { unserved: Some(Unserved::Unreachable), ..failure.advise(Unserved::Unreachable.hint()) },
    }
}

/// Returns the error of the last attempt, if the node did not respond to it.
fn connection_error(error: &kv_client::Error) -> Option<&ConnectionError> {
    match error {
        kv_client::Error::Connection { error, .. } => Some(error),
        kv_client::Error::DeadlineExceeded { last, .. } => match last.as_deref() {
            Some(CallError::Connection(error)) => Some(error),
            Some(CallError::Service(_)) | None => None,
        },
        kv_client::Error::Service { .. } | kv_client::Error::Usage { .. } => None,
    }
}

/// Describes a connection error. An open circuit breaker is reported as an unreachable node, which is what the user can
/// act on.
fn connection_message(error: &ConnectionError) -> String {
    match error {
        ConnectionError::CircuitOpen { address, .. } => format!("{address} is unreachable"),
        ConnectionError::Unreachable { .. }
        | ConnectionError::Lost { .. }
        | ConnectionError::TimedOut { .. }
        | ConnectionError::Closed => error.to_string(),
    }
}

/// Returns the error's message, with clearer text if the server does not speak gRPC or lacks the RPC.
fn message_of(error: &ServiceError) -> String {
    if let ServiceError::Foreign { code: Code::Unimplemented, message } = error
        && message.contains("grpc-status header missing")
    {
        return "the server does not speak gRPC".to_owned();
    }
    if Unserved::of(error) == Some(Unserved::OlderBuild) {
        return "the server does not implement this call".to_owned();
    }
    error.to_string()
}

/// Maximum length of an operation's name in a message.
const OPERATION_CHARS_MAX: usize = 80;

const SLOW_HINT: &str = "kvctl doctor reports slow or unreachable nodes; --timeout waits longer";

const UNTRUSTED_HINT: &str =
    "set the CA with KV_TLS_CA or --tls-ca: `kvctl cluster-secret --show FILE` on a node prints its fingerprint";

fn exit_of(error: &ServiceError) -> Exit {
    let is_usage = matches!(error.code(), Code::InvalidArgument | Code::Unimplemented);
    let is_transient = error.retry_after().is_some()
        || matches!(error, ServiceError::DeadlineExceeded { .. } | ServiceError::Internal { .. });
    match error.outcome() {
        _ if is_usage => Exit::Usage,
        Outcome::Unknown => Exit::Unknown,
        Outcome::NotApplied if is_transient => Exit::Unavailable,
        Outcome::NotApplied => Exit::No,
    }
}

fn advice_of(error: &ServiceError) -> &'static str {
    match error {
        ServiceError::KeyspaceNotFound { .. } => "kvctl keyspace list shows the keyspaces",
        ServiceError::ShardNotFound { .. } => "kvctl shard list shows the shards",
        ServiceError::NotFound { what, .. } => match what.as_str() {
            "node" => "kvctl node list shows the nodes",
            "user" => "kvctl user list shows the users",
            "role" => "kvctl role list shows the roles",
            "tenant" => "kvctl tenant list shows the tenants",
            "action" => "kvctl action list shows the actions",
            _ => "",
        },
        ServiceError::ClusterMismatch { .. } => {
            "these nodes belong to another cluster: check --endpoints and --cluster-id"
        }
        ServiceError::CursorMismatch => "omit --cursor to restart the scan",
        ServiceError::CrossShard { .. } => {
            "once every node runs the new build, kvctl upgrade finish lets batches span shards; or omit \
             --atomic"
        }
        ServiceError::NoLeader { .. } => {
            "an election may be under way: try again, and run kvctl doctor if the error persists; if most nodes are \
             permanently lost, see kv-node unsafe-recover"
        }
        ServiceError::NotLeader { .. } | ServiceError::StaleRoute { .. } => {
            "an election may be under way: try again, and run kvctl doctor if the error persists"
        }
        ServiceError::DeadlineExceeded { .. } => SLOW_HINT,
        ServiceError::Locked { .. } => "kvctl doctor lists stuck transactions and the shards that they wait for",
        ServiceError::ClockAhead { .. } => "kvctl doctor names shards whose timestamps are ahead, and what to do",
        ServiceError::Overloaded { .. } => {
            "reduce the load or raise the limit; kvctl doctor lists tenants that have reached a quota"
        }
        ServiceError::ReadOnly { .. } => "delete data, or free space on that node; kvctl doctor names it",
        ServiceError::SnapshotUnavailable { .. } => {
            "snapshot reads need a keyspace with retention and a timestamp within the retention period"
        }
        ServiceError::PositionCollected { .. } => {
            "omit --from or --after-version, and add --list for the current values; `keyspace update NAME \
             --retention 1h` retains changes for longer than a minute"
        }
        ServiceError::Conflict { .. } => "the state changed concurrently: check it, then repeat the command",
        ServiceError::NotReady { .. } => "this is usually temporary: try again, or name other --endpoints",
        ServiceError::Unauthenticated { .. } => {
            "use kvctl login, an API key in KV_TOKEN_FILE, or --cluster-secret as an operator; KV_TLS_CA sets \
             the CA"
        }
        ServiceError::PermissionDenied { .. } => "kvctl whoami shows your permissions; kvctl role grant adds more",
        ServiceError::Internal { .. } => "see the node's log for details",
        ServiceError::Foreign { .. } => Unserved::of(error).map_or("", Unserved::hint),
        ServiceError::Invalid { .. }
        | ServiceError::DeadlineMissing
        | ServiceError::AlreadyExists { .. }
        | ServiceError::OutcomeUnknown { .. }
        | ServiceError::SessionStale { .. }
        | ServiceError::Yielded { .. }
        | ServiceError::Refused { .. }
        | ServiceError::KeyspaceClosed { .. } => "",
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_proto::ids::ShardId;

    use super::*;

    const SOON: Duration = Duration::from_millis(50);

    #[test]
    fn a_write_of_unknown_outcome_never_exits_like_one_that_was_not_applied() {
        let error = ServiceError::OutcomeUnknown { shard: ShardId(4), retry_after: SOON };
        assert_eq!(Failure::write(&error, Outcome::Unknown).exit, Exit::Unknown);
        let error = ServiceError::NoLeader { shard: ShardId(4), retry_after: SOON };
        assert_eq!(Failure::write(&error, Outcome::NotApplied).exit, Exit::Unavailable);
        assert_eq!(Failure::write(&error, Outcome::Unknown).exit, Exit::Unknown);
    }

    #[test]
    fn a_server_that_is_not_a_node_gets_a_plain_error() {
        let message = "grpc-status header missing, mapped from HTTP status code 404".to_owned();
        let error = ServiceError::Foreign { code: Code::Unimplemented, message };
        let failure = Failure::write(&error, Outcome::NotApplied).doing("put a");
        let expected = "\
error: put a failed: the server does not speak gRPC
  nothing was applied
  hint: no kv node serves gRPC at that address: check --endpoints (the HTTP port is different)";
        assert_eq!((failure.exit, failure.render(Style::default()).as_str()), (Exit::Usage, expected));
    }

    #[test]
    fn an_unimplemented_call_suggests_that_the_node_may_be_an_older_build() {
        let error = ServiceError::Foreign { code: Code::Unimplemented, message: String::new() };
        let expected = "\
error: pause balancing failed: the server does not implement this call
  nothing was applied
  hint: the server is an older build or not a kv node: upgrade it, or check --endpoints";
        let failure = Failure::write(&error, Outcome::NotApplied).doing("pause balancing");
        assert_eq!(failure.render(Style::default()), expected);
    }

    #[test]
    fn a_long_key_does_not_hide_the_reason_of_its_error() {
        let error = ServiceError::invalid("key", "is 5000 bytes; at most 4096");
        let shown = Failure::write(&error, Outcome::NotApplied).doing(format!("put {}", "k".repeat(5000))).to_string();
        assert!(shown.contains("kkk… failed") && shown.contains("at most 4096") && shown.len() < 200, "{shown}");
    }

    #[test]
    fn a_read_has_no_outcome() {
        let error = ServiceError::DeadlineExceeded { stage: "read".into(), outcome: Outcome::Unknown };
        assert_eq!(Failure::read(&error).exit, Exit::Unavailable);
    }

    #[test]
    fn a_failure_states_the_operation_the_cause_and_the_remedy() {
        let error = ServiceError::NoLeader { shard: ShardId(4), retry_after: SOON };
        let failure = Failure::write(&error, Outcome::NotApplied).doing("put user:1");
        let expected = "\
error: put user:1 failed: shard 4 has no leader now
  nothing was applied
  hint: an election may be under way: try again, and run kvctl doctor if the error persists; if most nodes are \
permanently lost, see kv-node unsafe-recover";
        assert_eq!(failure.render(Style::default()), expected);
        let json = failure.json();
        assert_eq!(json.pointer("/error/exit_code"), Some(&Value::from(3)));
        assert_eq!(json.pointer("/error/reason"), Some(&Value::from("NO_LEADER")));
        assert_eq!(json.pointer("/error/outcome"), Some(&Value::from("NOT_APPLIED")));
    }

    #[test]
    fn a_timeout_does_not_advise_starting_nodes() {
        let shown = |last: Option<CallError>| {
            let timeout = Duration::from_nanos(2_999_965_325);
            let last = last.map(Box::new);
            let outcome = Outcome::NotApplied;
            let error = kv_client::Error::DeadlineExceeded { timeout, attempts: 1, outcome, last };
            error.write("put a").render(Style::default())
        };
        let late = ConnectionError::TimedOut { address: "a:1 and b:1".into(), sent: false };
        let expected = "\
error: put a failed: no response within 3s from a:1 and b:1
  nothing was applied
  hint: kvctl doctor reports slow or unreachable nodes; --timeout waits longer";
        assert_eq!(shown(Some(late.into())), expected);
        assert!(!shown(None).contains(Unserved::Unreachable.hint()), "a transaction that others kept from its end");
        let dead = ConnectionError::Unreachable { address: "a:1".into(), why: "connection refused".into() };
        assert!(shown(Some(dead.into())).ends_with(Unserved::Unreachable.hint()));
    }

    #[test]
    fn a_refusal_exits_with_one_and_bad_input_with_two() {
        let refused = ServiceError::Refused { why: "too few voters".into(), force: "quorum".into() };
        assert_eq!(Failure::write(&refused, Outcome::NotApplied).exit, Exit::No);
        let invalid = ServiceError::invalid("key", "must not be empty");
        assert_eq!(Failure::write(&invalid, Outcome::NotApplied).exit, Exit::Usage);
    }
}
