//! Runs the scripts beside this file. Times are milliseconds since the script began.
//!
//! `round until=MS` starts a round at time 0, and `memory at=MS` ends a wait for memory. Every other command is a
//! failure, with `at=MS [withdrawn=true]`.

use std::error::Error;
use std::path::Path;

use goldenscript::{Command, Context};
use kv_node_base::refusals::refused;
use kv_proto::ids::ShardId;

use super::*;
use kv_node_state::errors::outcome_unknown;

struct Runner {
    start: Instant,
    retry: RoundRetry,
}

impl Runner {
    fn ms(&self, at: Instant) -> u128 {
        (at - self.start).as_millis()
    }

    fn describe_plan(&self) -> String {
        let AttemptPlan { writes, takes_one, is_last_try, conflicts, prefers_snapshot } = self.retry.plan();
        let code = |reply: &str| reply.split(' ').next().unwrap_or_default().to_owned();
        let mut parts = vec![format!("until {}", self.ms(self.retry.until()))];
        parts.extend(match writes {
            WriteMode::Allowed => None,
            WriteMode::OnlyRemovals(reply) => Some(format!("only removals, else {}", code(reply))),
            WriteMode::Refused(reply) => Some(format!("writes get {}", code(reply))),
        });
        parts.extend((*conflicts > 0).then(|| format!("conflicts={conflicts}")));
        let flags = [(takes_one, "one job"), (is_last_try, "last try"), (prefers_snapshot, "snapshot")];
        parts.extend(flags.into_iter().filter(|(is_set, _)| **is_set).map(|(_, name)| name.to_owned()));
        parts.join(", ")
    }
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let start = self.start;
        let time = |text: Option<&str>| text.map_or(Ok(0), str::parse).map(|ms| start + Duration::from_millis(ms));
        let now = time(args.take_key("at"))?;
        let until = time(args.take_key("until"))?;
        let has_withdrawal = args.take_key("withdrawn").is_some();
        args.reject_next()?;
        let failure = match command.name.as_str() {
            "round" => {
                self.retry = RoundRetry::new(start, until);
                return Ok(self.describe_plan());
            }
            "memory" => {
                self.retry.memory_acquired(now);
                return Ok(self.describe_plan());
            }
            "conflict" => RoundFailure::Conflict,
            "unread" => RoundFailure::Unread,
            "not_admitted" => RoundFailure::NotAdmitted,
            "disk_full" => {
                RoundFailure::Closed(ServiceError::ReadOnly { why: String::new(), retry_after: Duration::ZERO })
            }
            "closed" => RoundFailure::Closed(ServiceError::KeyspaceClosed { name: String::new(), why: String::new() }),
            "refused" => RoundFailure::Failed(refused("too many shards")),
            "unknown" => RoundFailure::Failed(outcome_unknown(ShardId(1))),
            other => return Err(format!("{other} is no command").into()),
        };
        Ok(match self.retry.after_failure(failure, now, has_withdrawal) {
            RetryStep::Repeat { backoff_ms } => format!("Repeat within {backoff_ms}: {}", self.describe_plan()),
            RetryStep::AwaitMemory { until } => format!("AwaitMemory until {}", self.ms(until)),
            RetryStep::Fail(error) => format!("Fail: {}", error.reason()),
            step @ (RetryStep::Regroup | RetryStep::TimeOut) => format!("{step:?}"),
        })
    }
}

#[test]
fn scripts_of_redis_rounds() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/contention/redis_rounds/scripts");
    for name in ["conflicts", "deadlines", "refusals"] {
        let start = Instant::now();
        goldenscript::run(&mut Runner { start, retry: RoundRetry::new(start, start) }, directory.join(name)).unwrap();
    }
}

#[test]
fn a_deadline_never_moves_back_or_past_its_limit() {
    let start = Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    let mut deadline = JobDeadline::limited(at(20));
    deadline.renew(at(1));
    assert_eq!(deadline.at(), at(20));
    deadline.renew(at(15));
    deadline.exclude(Duration::from_secs(5));
    assert_eq!(deadline.at(), at(30));
    deadline.renew(at(500));
    assert_eq!(deadline.at(), at(80));
}
