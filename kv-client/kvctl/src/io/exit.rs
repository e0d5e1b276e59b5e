//! How a command ends: exit codes, and failures that say what failed, why, and what to do.
//!
//! Invariants:
//! - a failed write never exits with a code that says "not applied" unless that is known;
//! - the codes are part of the interface (docs/kvctl.md).
//!
//! Not here: the contract of errors between client and node (kv-proto, errors).

use std::fmt;
use std::path::Path;
use std::process::ExitCode;

use kv_client::connection::{CallError, ConnectionError};
use kv_proto::errors::{Explained, Outcome, ServiceError};
use kv_proto::words::limit;
use serde_json::{Map, Value, json};
use tonic::Code;

use crate::io::local;
use crate::io::output::{Look, Tone, document};

/// Exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    /// Done.
    Ok,
    /// The cluster answered no: key not found, condition not met, refused.
    No,
    /// The command line or the request is at fault.
    Usage,
    /// Unavailable or too late; nothing was applied.
    Unavailable,
    /// A write that may or may not be applied.
    Unknown,
    /// doctor, health or a check found problems, or an import is incomplete.
    Problems,
    /// A file or stream of this machine.
    Local,
    /// Ended by Ctrl-C.
    Interrupted,
    /// Ended by SIGHUP.
    HungUp,
    /// Ended by SIGQUIT.
    Quit,
    /// Ended by SIGTERM.
    Terminated,
    /// What a command that it ran ended with.
    Of(u8),
}

impl Exit {
    /// Of a list of commands: the first that was not done counts, unless a later one may or may not be applied.
    pub(crate) fn then(self, next: Self) -> Self {
        if self == Self::Ok || next == Self::Unknown || next.is_cut_short() { next } else { self }
    }

    /// As the process ends with it.
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Ok => 0,
            Self::No => 1,
            Self::Usage => 2,
            Self::Unavailable => 3,
            Self::Unknown => 4,
            Self::Problems => 5,
            Self::Local => 6,
            Self::HungUp => 129,
            Self::Interrupted => 130,
            Self::Quit => 131,
            Self::Terminated => 143,
            Self::Of(code) => code,
        }
    }

    /// Whether somebody ended the command.
    pub(crate) fn is_cut_short(self) -> bool {
        matches!(self, Self::Interrupted | Self::HungUp | Self::Quit | Self::Terminated)
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit.code())
    }
}

/// The reason of a failure that is not printed.
const CLOSED_PIPE: &str = "CLOSED_PIPE";

/// Why a command did not do what was asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    /// The code to end with.
    pub(crate) exit: Exit,
    /// What was attempted: "put", "drain node 3"; empty where the message says it.
    doing: String,
    /// What went wrong.
    message: String,
    /// Reason of the error contract, or of this tool.
    reason: Box<str>,
    /// For writes: whether it may be applied.
    outcome: Option<Outcome>,
    /// What to do; empty if nothing helps.
    advice: String,
    /// More for programs.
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
            details: Box::default(),
        }
    }

    /// Says more to programs.
    pub(crate) fn with_details(self, details: Map<String, Value>) -> Self {
        Self { details: details.into(), ..self }
    }

    /// The command line is at fault.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, "USAGE", message)
    }

    /// A file or stream of this machine.
    pub(crate) fn local(verb: &str, file: &Path, error: &std::io::Error) -> Self {
        let reason = if error.kind() == std::io::ErrorKind::BrokenPipe { CLOSED_PIPE } else { "LOCAL" };
        Self::new(Exit::Local, reason, format!("cannot {verb} {}: {error}", file.display()))
    }

    /// Whoever read the output has seen enough, as `head` does: nothing to tell.
    pub(crate) fn is_closed_pipe(&self) -> bool {
        *self.reason == *CLOSED_PIPE
    }

    /// The cluster answered no.
    pub(crate) fn no(reason: &str, message: impl Into<String>) -> Self {
        Self::new(Exit::No, reason, message)
    }

    /// Nothing answered, or not in time; nothing was applied.
    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Exit::Unavailable, "UNAVAILABLE", message)
    }

    /// Whether nothing is wrong but who asks.
    pub(crate) fn is_about_the_caller(&self) -> bool {
        ["UNAUTHENTICATED", "PERMISSION_DENIED"].contains(&&*self.reason)
    }

    /// Whether the command has no valid credentials.
    pub(crate) fn is_unauthenticated(&self) -> bool {
        *self.reason == *"UNAUTHENTICATED"
    }

    /// Ctrl-C.
    pub(crate) fn interrupted(message: impl Into<String>) -> Self {
        Self::new(Exit::Interrupted, "INTERRUPTED", message)
    }

    /// Ctrl-C after a write was sent and before its answer came.
    pub(crate) fn interrupted_write(doing: &str) -> Self {
        let failure = Self::interrupted("interrupted before the answer came").with_outcome(Outcome::Unknown);
        failure.ending(Exit::Interrupted).doing(doing)
    }

    /// The same with another exit code.
    pub(crate) fn ending(self, exit: Exit) -> Self {
        Self { exit, ..self }
    }

    /// Says where the command stands.
    pub(crate) fn at(self, place: &str) -> Self {
        Self { message: format!("{place}: {self}"), doing: String::new(), ..self }
    }

    /// A read, which has no outcome.
    fn read(error: &ServiceError) -> Self {
        let mut failure = Self::service(error);
        if failure.exit == Exit::Unknown {
            failure.exit = Exit::Unavailable;
        }
        failure
    }

    /// A write.
    fn write(error: &ServiceError, outcome: Outcome) -> Self {
        Self::service(error).with_outcome(outcome)
    }

    fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.outcome = Some(outcome);
        match outcome {
            Outcome::Unknown => {
                self.exit = Exit::Unknown;
                if !self.is_unserved() {
                    "look before you repeat it: it may be applied already, or a moment later"
                        .clone_into(&mut self.advice);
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
        Self::new(exit, reason, message_of(error)).advise(advice_of(error))
    }

    /// Whether nothing there knows the call.
    fn is_unserved(&self) -> bool {
        [NOT_A_NODE, OLDER].contains(&&*self.advice)
    }

    /// Says the cause, if the node knows more of it than the error says.
    fn because(mut self, told: &Explained) -> Self {
        if !told.cause.is_empty() {
            self.message = told.to_string();
        }
        self
    }

    /// Says what was attempted; a name that fills the screen would hide the rest.
    pub(crate) fn doing(mut self, doing: impl Into<String>) -> Self {
        self.doing = doing.into();
        if let Some((cut, _)) = self.doing.char_indices().nth(DOING_CHARS) {
            self.doing.truncate(cut);
            self.doing.push('…');
        }
        self
    }

    /// Says what to do.
    pub(crate) fn advise(mut self, advice: impl Into<String>) -> Self {
        self.advice = advice.into();
        self
    }

    /// The same, unless it says already what to do.
    pub(crate) fn or_advise(self, advice: &str) -> Self {
        if self.advice.is_empty() { self.advise(advice) } else { self }
    }

    /// The cause, without what was attempted.
    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    /// Names the script that starts nodes again where it started them.
    pub(crate) fn near(self, endpoints: &[String]) -> Self {
        if self.advice == UNREACHABLE && endpoints.iter().any(|endpoint| local::script_node(endpoint).is_some()) {
            return self.advise("scripts/cluster started these nodes: scripts/cluster up starts them again");
        }
        self
    }

    /// For people.
    pub(crate) fn render(&self, look: Look) -> String {
        let mut lines = vec![format!("{} {self}", look.paint("error:", Tone::Bad))];
        match self.outcome {
            Some(Outcome::Unknown) => {
                lines.push("  the outcome is UNKNOWN: the write may or may not be applied".into())
            }
            Some(Outcome::NotApplied) if self.exit == Exit::Unavailable || self.is_unserved() => {
                lines.push("  nothing was applied".into())
            }
            Some(Outcome::NotApplied) | None => {}
        }
        if !self.advice.is_empty() {
            lines.push(format!("  {} {}", look.paint("hint:", Tone::Strong), self.advice));
        }
        lines.join("\n")
    }

    /// For programs.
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

/// What the client reports, as the end of a command.
pub(crate) trait Explain {
    /// Of a read.
    fn read(&self, doing: &str) -> Failure;
    /// Of a write.
    fn write(&self, doing: &str) -> Failure;
}

impl Explain for kv_client::Error {
    fn read(&self, doing: &str) -> Failure {
        match self {
            Self::Service { error, .. } => Failure::read(&error.latest().error).because(&error.latest()),
            Self::Connection { .. } | Self::DeadlineExceeded { .. } | Self::Usage { .. } => own(self),
        }
        .doing(doing)
    }

    fn write(&self, doing: &str) -> Failure {
        match self {
            Self::Service { error, outcome, .. } => {
                Failure::write(&error.latest().error, *outcome).because(&error.latest())
            }
            Self::Connection { outcome, .. } | Self::DeadlineExceeded { outcome, .. } => {
                own(self).with_outcome(*outcome)
            }
            Self::Usage { .. } => own(self),
        }
        .doing(doing)
    }
}

/// What the client concluded by itself.
fn own(error: &kv_client::Error) -> Failure {
    if let kv_client::Error::Usage { why } = error {
        return Failure::usage(why);
    }
    let failure = Failure::unavailable(match error {
        kv_client::Error::Connection { error, .. } => silent(error),
        kv_client::Error::DeadlineExceeded { timeout, last, .. } => {
            let timeout = limit(*timeout);
            match last.as_deref() {
                Some(CallError::Connection(ConnectionError::TimedOut { address, .. })) => {
                    format!("no answer within {timeout} from {address}")
                }
                Some(CallError::Connection(error)) => format!("no answer within {timeout}: {}", silent(error)),
                Some(CallError::Service(error)) => format!("no success within {timeout}: {error}"),
                // Only a transaction has no other reason.
                None => format!("no success within {timeout}: each time others had changed what it had read"),
            }
        }
        kv_client::Error::Service { .. } | kv_client::Error::Usage { .. } => error.to_string(),
    });
    match error.service() {
        Some(service) => failure.advise(advice_of(&service.latest().error)),
        None if failure.message.contains("it is not trusted") => failure.advise(UNTRUSTED),
        None if is_slow(error) => failure.advise(SLOW),
        None => failure.advise(UNREACHABLE),
    }
}

/// Whether all that is known is that the time was too short: nothing says that a node is down.
fn is_slow(error: &kv_client::Error) -> bool {
    let silence = match error {
        kv_client::Error::Connection { error, .. } => Some(error),
        kv_client::Error::DeadlineExceeded { last, .. } => match last.as_deref() {
            Some(CallError::Connection(error)) => Some(error),
            Some(CallError::Service(_)) | None => None,
        },
        kv_client::Error::Service { .. } | kv_client::Error::Usage { .. } => None,
    };
    silence.is_none_or(|silence| matches!(silence, ConnectionError::TimedOut { .. }))
}

/// A circuit is how the client spares itself a dead node; a person wants to know which node is dead.
fn silent(error: &ConnectionError) -> String {
    match error {
        ConnectionError::CircuitOpen { address, .. } => format!("nothing answers at {address}"),
        ConnectionError::Unreachable { .. }
        | ConnectionError::Lost { .. }
        | ConnectionError::TimedOut { .. }
        | ConnectionError::Closed => error.to_string(),
    }
}

/// A server that speaks HTTP but not gRPC is told from what a node says.
fn message_of(error: &ServiceError) -> String {
    if let ServiceError::Foreign { code: Code::Unimplemented, message } = error
        && message.contains("grpc-status header missing")
    {
        return "what answers there does not speak gRPC".to_owned();
    }
    if is_unknown_call(error) {
        return "what answers there does not know this call".to_owned();
    }
    error.to_string()
}

/// Of what was attempted, in a message.
const DOING_CHARS: usize = 80;

const SLOW: &str = "kvctl doctor says what is slow or down; --timeout waits longer";

const UNREACHABLE: &str = "check that the nodes run, and that --endpoints or KV_ENDPOINTS names them";

const UNTRUSTED: &str =
    "KV_TLS_CA or --tls-ca says whom to trust: `kvctl cluster-secret --show FILE` on a node tells it";

const NOT_A_NODE: &str = "no kv node serves gRPC there: check --endpoints (the HTTP port is another one)";

const OLDER: &str = "an older build runs there, or no kv node: upgrade it, or check --endpoints";

/// gRPC servers say no more than that.
fn is_unknown_call(error: &ServiceError) -> bool {
    matches!(error, ServiceError::Foreign { code: Code::Unimplemented, message } if message.is_empty())
}

fn exit_of(error: &ServiceError) -> Exit {
    let is_usage = matches!(error.code(), Code::InvalidArgument | Code::Unimplemented);
    let may_pass = error.retry_after().is_some()
        || matches!(error, ServiceError::DeadlineExceeded { .. } | ServiceError::Internal { .. });
    match error.outcome() {
        _ if is_usage => Exit::Usage,
        Outcome::Unknown => Exit::Unknown,
        Outcome::NotApplied if may_pass => Exit::Unavailable,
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
            "the nodes there are of another cluster: check --endpoints and --cluster-id"
        }
        ServiceError::CursorMismatch => "leave --cursor out to begin again",
        ServiceError::CrossShard { .. } => {
            "once every node runs the new build, kvctl upgrade finish lets batches span shards; or leave --atomic out"
        }
        ServiceError::NotLeader { .. } | ServiceError::StaleRoute { .. } | ServiceError::NoLeader { .. } => {
            "an election takes about a second: try again; if it stays so, kvctl doctor says what to do"
        }
        ServiceError::DeadlineExceeded { .. } => SLOW,
        ServiceError::Locked { .. } => {
            "kvctl doctor names transactions that do not end, and the shard that they wait for"
        }
        ServiceError::ClockAhead { .. } => "kvctl doctor names shards whose timestamps are ahead, and what to do",
        ServiceError::Overloaded { .. } => "retry later or send less at once; kvctl doctor names a tenant that is full",
        ServiceError::ReadOnly { .. } => "free disk space on that node; kvctl doctor names it",
        ServiceError::SnapshotUnavailable { .. } => {
            "snapshot reads need a keyspace with retention and a timestamp inside of it"
        }
        ServiceError::PositionCollected { .. } => {
            "leave --from out to watch from now on, then scan for what the keys are; `keyspace update NAME --retention 1h` keeps \
             changes for longer than a minute"
        }
        ServiceError::Conflict { .. } => "something changed meanwhile: look again, then repeat the command",
        ServiceError::NotReady { .. } => "the node is starting or stopping: try again, or name other --endpoints",
        ServiceError::Unauthenticated { .. } => {
            "kvctl login, or KV_TOKEN_FILE with a key, or --cluster-secret as an operator; KV_TLS_CA says whom to trust"
        }
        ServiceError::PermissionDenied { .. } => "kvctl whoami shows what you may do; kvctl role grant gives more",
        ServiceError::Internal { .. } => "the node's log says more",
        ServiceError::Foreign { code, .. } if *code == Code::Unavailable => UNREACHABLE,
        ServiceError::Foreign { .. } if is_unknown_call(error) => OLDER,
        ServiceError::Foreign { code, .. } if *code == Code::Unimplemented => NOT_A_NODE,
        ServiceError::Invalid { .. }
        | ServiceError::DeadlineMissing
        | ServiceError::AlreadyExists { .. }
        | ServiceError::OutcomeUnknown { .. }
        | ServiceError::SessionStale { .. }
        | ServiceError::Yielded { .. }
        | ServiceError::Refused { .. }
        | ServiceError::KeyspaceClosed { .. }
        | ServiceError::Foreign { .. } => "",
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_proto::ids::ShardId;

    use super::*;

    const SOON: Duration = Duration::from_millis(50);

    #[test]
    fn a_write_of_unknown_outcome_never_ends_like_one_that_was_not_applied() {
        let error = ServiceError::OutcomeUnknown { shard: ShardId(4), retry_after: SOON };
        assert_eq!(Failure::write(&error, Outcome::Unknown).exit, Exit::Unknown);
        let error = ServiceError::NoLeader { shard: ShardId(4), retry_after: SOON };
        assert_eq!(Failure::write(&error, Outcome::NotApplied).exit, Exit::Unavailable);
        assert_eq!(Failure::write(&error, Outcome::Unknown).exit, Exit::Unknown);
    }

    #[test]
    fn a_server_that_is_no_node_is_told_in_plain_words() {
        let message = "grpc-status header missing, mapped from HTTP status code 404".to_owned();
        let error = ServiceError::Foreign { code: Code::Unimplemented, message };
        let failure = Failure::write(&error, Outcome::NotApplied).doing("put a");
        let expected = "\
error: put a failed: what answers there does not speak gRPC
  nothing was applied
  hint: no kv node serves gRPC there: check --endpoints (the HTTP port is another one)";
        assert_eq!((failure.exit, failure.render(Look::default()).as_str()), (Exit::Usage, expected));
    }

    #[test]
    fn a_node_of_an_older_build_is_not_taken_for_none() {
        let error = ServiceError::Foreign { code: Code::Unimplemented, message: String::new() };
        let expected = "\
error: pause balancing failed: what answers there does not know this call
  nothing was applied
  hint: an older build runs there, or no kv node: upgrade it, or check --endpoints";
        let failure = Failure::write(&error, Outcome::NotApplied).doing("pause balancing");
        assert_eq!(failure.render(Look::default()), expected);
    }

    #[test]
    fn a_long_key_does_not_hide_what_is_wrong_with_it() {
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
    fn a_failure_says_what_why_and_what_to_do() {
        let error = ServiceError::NoLeader { shard: ShardId(4), retry_after: SOON };
        let failure = Failure::write(&error, Outcome::NotApplied).doing("put user:1");
        let expected = "\
error: put user:1 failed: shard 4 has no leader now
  nothing was applied
  hint: an election takes about a second: try again; if it stays so, kvctl doctor says what to do";
        assert_eq!(failure.render(Look::default()), expected);
        let json = failure.json();
        assert_eq!(json.pointer("/error/exit_code"), Some(&Value::from(3)));
        assert_eq!(json.pointer("/error/reason"), Some(&Value::from("NO_LEADER")));
        assert_eq!(json.pointer("/error/outcome"), Some(&Value::from("NOT_APPLIED")));
    }

    #[test]
    fn that_the_time_was_short_is_no_reason_to_start_nodes() {
        let shown = |last: Option<CallError>| {
            let (timeout, last) = (Duration::from_nanos(2_999_965_325), last.map(Box::new));
            let outcome = Outcome::NotApplied;
            let error = kv_client::Error::DeadlineExceeded { timeout, attempts: 1, outcome, last };
            error.write("put a").render(Look::default())
        };
        let late = ConnectionError::TimedOut { address: "a:1 and b:1".into(), sent: false };
        let expected = "\
error: put a failed: no answer within 3s from a:1 and b:1
  nothing was applied
  hint: kvctl doctor says what is slow or down; --timeout waits longer";
        assert_eq!(shown(Some(late.into())), expected);
        assert!(!shown(None).contains(UNREACHABLE), "a transaction that others kept from its end");
        let dead = ConnectionError::Unreachable { address: "a:1".into(), why: "connection refused".into() };
        assert!(shown(Some(dead.into())).ends_with(UNREACHABLE));
    }

    #[test]
    fn a_refusal_ends_with_one_and_bad_input_with_two() {
        let refused = ServiceError::Refused { why: "too few voters".into(), force: "quorum".into() };
        assert_eq!(Failure::write(&refused, Outcome::NotApplied).exit, Exit::No);
        let invalid = ServiceError::invalid("key", "must not be empty");
        assert_eq!(Failure::write(&invalid, Outcome::NotApplied).exit, Exit::Usage);
    }
}
