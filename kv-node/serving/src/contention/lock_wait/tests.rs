//! Runs the scripts beside this file. Times are milliseconds since the script began.
//!
//! `write kind=KIND [deadline=MS] [round_trip=MS] [adds=true] [retried=true]` starts a wait.
//! `holder at=MS grace=MS [younger=true]` asks whether to resolve a holder. Every other command is a wakeup with its
//! observation: `at=MS [holders=brief|lasting] [behind=true] [readers=true] [older=AGE [grace=MS] [proposed=true]]`.

use std::error::Error;
use std::path::Path;

use goldenscript::{Command, Context};

use super::*;

struct Runner {
    start: Instant,
    wait: Option<LockWait>,
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let millis = |text: Option<&str>, default| text.map_or(Ok(default), str::parse).map(Duration::from_millis);
        let wakeup = match command.name.as_str() {
            "write" => {
                let kind = match args.take_key("kind") {
                    Some("prepare") => WriteKind::Prepare,
                    Some("snapshot") => WriteKind::Snapshot,
                    Some("ordinary") => WriteKind::Ordinary,
                    other => return Err(format!("{other:?} is no kind").into()),
                };
                let write = WaitingWrite {
                    kind,
                    has_adds: args.take_key("adds").is_some(),
                    deadline: self.start + millis(args.take_key("deadline"), 1000)?,
                    round_trip: millis(args.take_key("round_trip"), 0)?,
                };
                let wait = self.wait.insert(LockWait::new(write, args.take_key("retried").is_some()));
                args.reject_next()?;
                return Ok(format!("claims {:?}", wait.claim()));
            }
            "holder" => {
                let now = self.start + millis(args.take_key("at"), 0)?;
                let grace = millis(args.take_key("grace"), 0)?;
                let is_younger = args.take_key("younger").is_some();
                args.reject_next()?;
                let wait = self.wait.as_ref().ok_or("no write is waiting")?;
                return Ok(if wait.must_resolve(now, grace, is_younger) { "resolve" } else { "keep" }.to_owned());
            }
            "arrived" => Wakeup::Arrived,
            "queue" => Wakeup::QueueAdvancedOrStalled,
            "departure" => Wakeup::Departure,
            "finish_queued" => Wakeup::FinishQueued,
            "released" => Wakeup::Released,
            "timed_out" => Wakeup::TimedOut,
            other => return Err(format!("{other} is no command").into()),
        };
        let grace = millis(args.take_key("grace"), 20)?;
        let is_proposed = args.take_key("proposed").is_some();
        let older = args.take_key("older").map(str::parse::<u64>).transpose()?;
        let seen = Observation {
            now: self.start + millis(args.take_key("at"), 0)?,
            holders: match args.take_key("holders") {
                None => Holders::None,
                Some("brief") => Holders::Brief,
                Some("lasting") => Holders::Lasting,
                Some(other) => return Err(format!("{other} is no kind of holder").into()),
            },
            is_behind: args.take_key("behind").is_some(),
            older: older.map(|began| OlderWaiter { age: (began, None), grace, is_proposed }),
            has_waiting_readers: args.take_key("readers").is_some(),
        };
        args.reject_next()?;
        let wait = self.wait.as_mut().ok_or("no write is waiting")?;
        let claim = wait.claim();
        let ms = |at: Instant| (at - self.start).as_millis();
        let step = match wait.decide(wakeup, &seen) {
            Step::AwaitFront { until } => format!("AwaitFront until {}", ms(until)),
            Step::AwaitDeparture { until } => format!("AwaitDeparture until {}", ms(until)),
            Step::AwaitRelease { until, blocked_since } => {
                format!("AwaitRelease until {}, blocked since {}", ms(until), ms(blocked_since))
            }
            step @ (Step::Propose | Step::ProposeBehindFinish | Step::Refuse) => format!("{step:?}"),
        };
        Ok(if wait.claim() == claim { step } else { format!("{step}; claims {:?}", wait.claim()) })
    }
}

#[test]
fn scripts_of_lock_waits() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/contention/lock_wait/scripts");
    for name in ["handoff", "holders", "older_waiters"] {
        goldenscript::run(&mut Runner { start: Instant::now(), wait: None }, directory.join(name)).unwrap();
    }
}
