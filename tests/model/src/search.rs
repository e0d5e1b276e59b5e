//! Runs stateright's breadth-first search on the cluster, and describes the shortest order of events that violates a
//! guarantee.

use std::fmt::{self, Write as _};

use foldhash::HashMap;
use kv_node_serving::requests::{self, validate};
use kv_proto::pb::v1::TransactionStep;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use stateright::{Checker as _, HasDiscoveries, Model, Property};

use crate::cluster::{Cluster, Durable, Event, State};
use crate::config::Config;
use crate::properties::{Guarantee, Milestone, Observation};
use crate::table::Id;
use crate::tasks::{Exchange, Job};

/// The result of a search that has visited every state and found no violation.
#[derive(Debug)]
pub struct Report {
    /// The number of distinct states.
    pub states: usize,
    /// The most events that are needed to reach a state.
    pub depth: usize,
    /// The milestones that some state reaches.
    pub milestones: Vec<Milestone>,
}

/// An order of events that violates a guarantee.
pub struct Violation {
    /// The guarantee.
    pub guarantee: Guarantee,
    /// One line for each event.
    pub events: String,
}

/// Prints the lines, because a test that returns an error shows only this form.
impl fmt::Debug for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is violated after these events:\n{}", self.guarantee, self.events)
    }
}

/// The properties of one state, in the order of their `ALL` lists.
#[derive(Clone, Copy)]
struct Findings {
    kept: [bool; Guarantee::ALL.len()],
    reached: [bool; Milestone::ALL.len()],
}

/// The search has one thread, so the locks are never contended.
struct Search {
    cluster: Mutex<Cluster>,
    findings: Mutex<HashMap<Durable, Findings>>,
}

impl Search {
    fn findings(&self, state: &State) -> Findings {
        *self.findings.lock().entry(state.durable).or_insert_with(|| {
            let mut cluster = self.cluster.lock();
            let observation = Observation::new(&mut cluster, state.durable);
            Findings {
                kept: Guarantee::ALL.map(|guarantee| observation.keeps(guarantee)),
                reached: Milestone::ALL.map(|milestone| observation.reaches(milestone)),
            }
        })
    }
}

const GUARANTEES: &str = "all guarantees";

impl Model for Search {
    type State = State;
    type Action = Event;

    fn init_states(&self) -> Vec<State> {
        vec![self.cluster.lock().initial_state()]
    }

    fn actions(&self, state: &State, events: &mut Vec<Event>) {
        self.cluster.lock().events(state, events);
    }

    fn next_state(&self, state: &State, event: Event) -> Option<State> {
        self.cluster.lock().after(state, event)
    }

    /// Milestones are read from the findings instead. As `sometimes` properties, each would store a path for every state
    /// that reaches it.
    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always(GUARANTEES, |search: &Self, state| !search.findings(state).kept.contains(&false))]
    }
}

/// Visits every state that a configuration can reach, or stops at the first violation.
pub fn check(config: Config) -> Result<Report, Violation> {
    let search = Search { cluster: Mutex::new(Cluster::new(config)), findings: Mutex::default() };
    let checker = search.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    let search = checker.model();
    if let Some(path) = checker.discovery(GUARANTEES) {
        let kept = search.findings(path.last_state()).kept;
        let (guarantee, _) = Guarantee::ALL.into_iter().zip(kept).find(|(_, kept)| !kept).expect("one is violated");
        return Err(Violation { guarantee, events: describe_path(&mut search.cluster.lock(), &path.into_vec()) });
    }
    let findings = search.findings.lock();
    let is_reached = |index| findings.values().any(|findings| findings.reached.get(index) == Some(&true));
    let milestones = Milestone::ALL.into_iter().enumerate().filter(|(index, _)| is_reached(*index));
    Ok(Report {
        states: checker.unique_state_count(),
        depth: checker.max_depth() - 1,
        milestones: milestones.map(|(_, milestone)| milestone).collect(),
    })
}

fn describe_path(cluster: &mut Cluster, path: &[(State, Option<Event>)]) -> String {
    let mut lines = String::new();
    for (state, event) in path {
        let line = match *event {
            Some(Event::Request(index)) => format!("request {index} starts"),
            Some(Event::Deliver(message)) => {
                let reply = cluster.delivery(&state.durable, message).reply;
                format!("executed: {}", describe_exchange(cluster, Exchange { message, reply }))
            }
            Some(Event::Continue(task, index)) => describe_round(cluster, task, index),
            Some(Event::Evict(shard, client)) => format!("shard {shard} evicts the session of client {client}"),
            Some(Event::Tick(time)) => format!("the clock advances to {}", describe_time(time.0)),
            Some(Event::Change) => format!("the split or merge leaves the stage {:?}", state.durable.stage),
            None => {
                let history = cluster.histories.get(state.durable.history);
                format!("answers: {:?}\n  writes: {:?}", history.answers, history.writes)
            }
        };
        let _ = writeln!(lines, "  {line}");
    }
    lines
}

fn describe_round(cluster: &mut Cluster, task: Id, index: usize) -> String {
    let continuation = cluster.tasks.continuations(&cluster.config, &mut cluster.shards, task).get(index);
    let round = continuation.map(|continuation| continuation.round.clone()).unwrap_or_default();
    let Job::Serve(request, _) = cluster.tasks.job(task) else { unreachable!("only coordinators have events") };
    let text = format!("request {request} continues with");
    round.into_iter().fold(text, |text, exchange| format!("{text}\n    {}", describe_exchange(cluster, exchange)))
}

fn describe_exchange(cluster: &Cluster, Exchange { message, reply }: Exchange) -> String {
    let reply = match cluster.shards.replies.get(reply) {
        Ok(Response::Participate(vote)) if vote.commit_timestamp == 0 => format!("{:?}", vote.state()),
        Ok(Response::Participate(vote)) => format!("{:?} at {}", vote.state(), describe_time(vote.commit_timestamp)),
        Ok(Response::BatchWrite(written)) if written.succeeded => "applied".to_owned(),
        Ok(_) => "refused".to_owned(),
        Err(error) => error.reason().to_owned(),
    };
    let message = cluster.shards.messages.get(message);
    let mut text = "write".to_owned();
    if let Request::Participate(step) = &message.request {
        text = match (step.step() == TransactionStep::Finish, step.commit_timestamp) {
            (false, _) => format!("{:?}", step.step()).to_lowercase(),
            (true, 0) => "abort".to_owned(),
            (true, at) => format!("commit at {}", describe_time(at)),
        };
        let expires = describe_time(step.attempt_expires);
        let _ = write!(text, " of attempt {:04x} until {expires}", step.attempt_division as u16);
    }
    let client = validate::session_tag(requests::header(&message.request)).map_or(0, |tag| tag.client.0);
    format!("{text} of client {client} at shard {} -> {reply}", message.shard())
}

/// Formats a timestamp as its seconds and its logical counter.
fn describe_time(timestamp: u64) -> String {
    let millis = Timestamp(timestamp).millis();
    format!("{}s+{}", millis / 1000, timestamp - Timestamp::from_millis(millis).0)
}
