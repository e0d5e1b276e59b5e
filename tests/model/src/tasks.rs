//! Coordinators and resolvers, which run the product's `async` functions (`serve::protocol`).
//!
//! A future can be neither copied nor compared. A task is therefore its job and the replies that it has received. To
//! continue it, the model runs the job from its start, answers its messages from those replies, and collects the
//! messages that have none yet. Each result is computed once.
//!
//! The product sends its messages in rounds, and waits for all replies of a round. So a task only collects the replies
//! that it *could* have received, and then continues with any one of them, or a timeout, for each message. That covers
//! every order of the replies without a state for each.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use foldhash::HashMap;
use futures::FutureExt as _;
use futures::future::join_all;
use kv_node_serving::requests;
use kv_node_serving::requests::parts::{TransactionPart, parts, response};
use kv_node_serving::serve::protocol::{self, Participants, Recovery, Resolution, TransactionRef, Vote};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_proto::limits::TIMEOUT_MS_MAX;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{BatchWriteResponse, ParticipateRequest, ResponseHeader, TransactionStep};
use kv_proto::timestamp::Timestamp;
use kv_raft::transaction::{Attempt, encode_participants};
use tokio::time::Instant;

use crate::config::{Batch, Config};
use crate::shards::{Message, Reply, Shards};
use crate::table::{DebugTable, Id, Table};

/// The time that a coordinator allows for its prepares: the longest request, and twice the default `clock_offset_max`.
const PREPARE_MS_MAX: u64 = TIMEOUT_MS_MAX as u64 + 1000;

/// The work of a task. A resolution has two jobs, so that states do not differ in inquiries that it has evaluated.
#[derive(Clone, Debug)]
pub(crate) enum Job {
    /// Serves the request with this index in [`Config::requests`], which arrived at this time.
    Serve(usize, Timestamp),
    /// Finds the steps that resolve a transaction.
    Plan(TransactionRef, Resolution),
    /// Sends those steps.
    Finish(TransactionRef, Recovery),
}

/// A coordinator's answer, as its client must understand it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Answer {
    /// The batch was applied at this timestamp.
    Applied(Timestamp),
    /// This key exists, so no request applies the batch.
    Refused(Bytes),
    /// No request applies the batch.
    Yielded,
    /// This request does not apply the batch.
    NotApplied,
    /// The outcome is unknown, or the client is still waiting.
    Unknown,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct Task {
    job: Id,
    /// The replies to each message, in the order in which the task sent its copies.
    replies: BTreeMap<Id, Vec<Id>>,
    /// The messages of the current round.
    awaited: Vec<Id>,
    /// The replies that those messages could have got so far.
    heard: BTreeSet<Exchange>,
    /// The task at the start of the round, unless this is it.
    round_start: Option<Id>,
}

/// A message with its reply.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Exchange {
    pub(crate) message: Id,
    pub(crate) reply: Id,
}

/// One way to end a task's round.
pub(crate) struct Continuation {
    pub(crate) round: Vec<Exchange>,
    pub(crate) progress: Arc<Progress>,
}

/// The effects of running a task until it waits or ends.
#[derive(Default, PartialEq)]
pub(crate) struct Progress {
    /// The task itself unless it has ended, and the tasks that it has started.
    pub(crate) tasks: Vec<Id>,
    /// The messages that may from now on arrive at any time, and any number of times.
    pub(crate) strays: Vec<Id>,
    /// The writes that were reported as not applied. A node reports that only if no other copy of them is on its way.
    pub(crate) rejected: Vec<Id>,
    /// The answer to the request with this index.
    pub(crate) answer: Option<(usize, Answer)>,
}

/// All tasks that the search has met.
#[derive(Default)]
pub(crate) struct Tasks {
    pub(crate) jobs: DebugTable<Job>,
    tasks: Table<Task>,
    starts: HashMap<Id, Arc<Progress>>,
    resumptions: HashMap<(Id, Vec<Exchange>), Arc<Progress>>,
    hearings: HashMap<(Id, Exchange), Id>,
    continuations: HashMap<Id, Vec<Continuation>>,
}

impl Tasks {
    pub(crate) fn job(&self, task: Id) -> &Job {
        self.jobs.get(self.tasks.get(task).job)
    }

    pub(crate) fn awaited(&self, task: Id) -> &[Id] {
        &self.tasks.get(task).awaited
    }

    /// Returns the task as it was before it heard any reply of its current round.
    pub(crate) fn round_start(&self, task: Id) -> Id {
        self.tasks.get(task).round_start.unwrap_or(task)
    }

    pub(crate) fn start(&mut self, config: &Config, shards: &mut Shards, job: Id) -> Arc<Progress> {
        if let Some(progress) = self.starts.get(&job) {
            return Arc::clone(progress);
        }
        let mut progress = Progress::default();
        self.run(config, shards, job, BTreeMap::new(), &mut progress);
        Arc::clone(self.starts.entry(job).or_insert(Arc::new(progress)))
    }

    /// Returns the task after it could have received a reply.
    pub(crate) fn hear(&mut self, task: Id, exchange: Exchange) -> Id {
        *self.hearings.entry((task, exchange)).or_insert_with(|| {
            let mut later = self.tasks.get(task).clone();
            later.heard.insert(exchange);
            later.round_start.get_or_insert(task);
            self.tasks.intern(later)
        })
    }

    /// Returns the ways to end a task's round that differ in their effects.
    pub(crate) fn continuations(&mut self, config: &Config, shards: &mut Shards, task: Id) -> &[Continuation] {
        if !self.continuations.contains_key(&task) {
            let Task { awaited, heard, .. } = self.tasks.get(task);
            let mut rounds = vec![Vec::new()];
            for &message in awaited {
                let timeout = Exchange { message, reply: shards.lost };
                let choices = heard.iter().copied().filter(|heard| heard.message == message).chain([timeout]);
                rounds = choices
                    .flat_map(|choice| rounds.iter().map(move |round| [round, &[choice][..]].concat()))
                    .collect();
            }
            let mut distinct: Vec<Continuation> = Vec::new();
            for round in rounds {
                let progress = self.resume(config, shards, self.round_start(task), &round);
                if distinct.iter().all(|other| other.progress != progress) {
                    distinct.push(Continuation { round, progress });
                }
            }
            self.continuations.insert(task, distinct);
        }
        self.continuations.entry(task).or_default()
    }

    /// Continues a task with a reply to each message of its round.
    pub(crate) fn resume(
        &mut self,
        config: &Config,
        shards: &mut Shards,
        task: Id,
        round: &[Exchange],
    ) -> Arc<Progress> {
        let key = (task, round.to_vec());
        if let Some(progress) = self.resumptions.get(&key) {
            return Arc::clone(progress);
        }
        let Task { job, mut replies, .. } = self.tasks.get(task).clone();
        let mut progress = Progress::default();
        for &Exchange { message, reply } in round {
            replies.entry(message).or_default().push(reply);
            let is_rejected = shards.messages.get(message).carries_writes()
                && shards.replies.get(reply).as_ref().is_err_and(|error| error.outcome() == Outcome::NotApplied);
            if is_rejected { &mut progress.rejected } else { &mut progress.strays }.push(message);
        }
        self.run(config, shards, job, replies, &mut progress);
        Arc::clone(self.resumptions.entry(key).or_insert(Arc::new(progress)))
    }

    fn run(
        &mut self,
        config: &Config,
        shards: &mut Shards,
        job: Id,
        replies: BTreeMap<Id, Vec<Id>>,
        progress: &mut Progress,
    ) {
        let replay = Replay {
            shards: RefCell::new(shards),
            unread: RefCell::new(replies.clone()),
            awaited: RefCell::default(),
            strays: RefCell::default(),
            spawned: RefCell::default(),
        };
        let ended = replay.run(config, self.jobs.get(job)).now_or_never();
        let (awaited, spawned) = (replay.awaited.take(), replay.spawned.take());
        progress.strays.extend(replay.strays.take());
        progress.strays.extend(awaited.iter().filter(|message| !shards.messages.get(**message).carries_writes()));
        let Some(answer) = ended else {
            assert!(spawned.is_empty(), "a job starts others only at its end, or each replay would start them again");
            // Nothing follows the steps of an abort, so the strays have all of its effects.
            if !matches!(self.jobs.get(job), Job::Finish(_, Recovery::Abort)) {
                progress.tasks.push(self.tasks.intern(Task {
                    job,
                    replies,
                    awaited,
                    heard: BTreeSet::new(),
                    round_start: None,
                }));
            }
            return;
        };
        progress.answer = progress.answer.take().or(answer);
        for job in spawned {
            let job = self.jobs.intern_by_debug(job);
            self.run(config, shards, job, BTreeMap::new(), progress);
        }
    }
}

/// One run of a job from its start.
struct Replay<'s> {
    shards: RefCell<&'s mut Shards>,
    unread: RefCell<BTreeMap<Id, Vec<Id>>>,
    awaited: RefCell<Vec<Id>>,
    strays: RefCell<Vec<Id>>,
    spawned: RefCell<Vec<Job>>,
}

impl Replay<'_> {
    async fn run(&self, config: &Config, job: &Job) -> Option<(usize, Answer)> {
        match job {
            Job::Serve(index, now) => return Some((*index, answer(self.serve(config, *index, *now).await))),
            Job::Plan(transaction, resolution) => {
                let recovery = protocol::plan_recovery(self, transaction, *resolution).await.ok()?;
                self.spawned.borrow_mut().push(Job::Finish(transaction.clone(), recovery));
            }
            Job::Finish(transaction, recovery) => protocol::finish(self, transaction, recovery.clone()).await.ok()?,
        }
        None
    }

    async fn serve(&self, config: &Config, index: usize, now: Timestamp) -> Result<BatchWriteResponse, ServiceError> {
        let (batch, catalog) = config.requests.get(index).expect("the request exists");
        let mut request = Request::BatchWrite(batch.request());
        let parts = {
            let shards = self.shards.borrow();
            let routing = shards.routing(*catalog);
            parts(&request, &routing, &routing.space(requests::header(&request))?)?
        };
        let [(shard, _)] = parts.as_slice() else {
            let now = Timestamp::from_millis(now.millis() + config.clock_ahead_seconds * 1000);
            return self.coordinate(batch, &parts, now).await;
        };
        requests::header_mut(&mut request).shard_id = shard.0;
        let deadline = Some(Timestamp::from_millis(now.millis() + u64::from(TIMEOUT_MS_MAX)));
        let Response::BatchWrite(written) = self.call(Message { request, deadline }).await? else {
            unreachable!("a batch gets the response of a batch")
        };
        Ok(written)
    }

    /// Sends the prepares as `Server::try_to_commit` does, and leaves the rest to the product.
    async fn coordinate(
        &self,
        batch: &Batch,
        parts: &[(ShardId, TransactionPart)],
        now: Timestamp,
    ) -> Result<BatchWriteResponse, ServiceError> {
        let attempt = Attempt::new(now, parts.iter().map(|(shard, part)| (*shard, part.keys())));
        let participants: Vec<ShardId> = parts.iter().map(|(shard, _)| *shard).collect();
        let transaction = TransactionRef::new(batch.session(), Some(attempt), participants.clone());
        // Inquiries may arrive at any time, so states need not differ in whether a resolver has sent them.
        transaction.steps(TransactionStep::Inquire).for_each(|inquiry| self.send_stray(inquiry));
        let prepare = |(shard, part): &(ShardId, TransactionPart)| {
            self.send_with_retries(ParticipateRequest {
                participants: encode_participants(&participants),
                began: now.0,
                latest: Timestamp::from_millis(now.millis() + PREPARE_MS_MAX).0,
                conditions: part.conditions.iter().map(|(_, condition)| condition.clone()).collect(),
                operations: part.operations.clone(),
                ..transaction.step(*shard, TransactionStep::Prepare)
            })
        };
        let votes = join_all(parts.iter().map(prepare)).await;
        let verdict = protocol::decide(self, &transaction, parts, votes, now, self.step_deadline()).await;
        let verdict = protocol::start_commit(self, &transaction, parts, verdict);
        response(verdict, ResponseHeader::default(), batch.session().sequence, now)
    }

    /// Returns the next recorded reply to a message, or never returns.
    async fn call(&self, message: Message) -> Reply {
        let message = self.shards.borrow_mut().messages.intern_by_debug(message);
        let reply = self.unread.borrow_mut().get_mut(&message).filter(|all| !all.is_empty()).map(|all| all.remove(0));
        if let Some(reply) = reply {
            return self.shards.borrow().replies.get(reply).clone();
        }
        self.awaited.borrow_mut().push(message);
        pending().await
    }

    fn send_stray(&self, step: ParticipateRequest) {
        let message = Message { request: Request::Participate(step), deadline: None };
        self.strays.borrow_mut().push(self.shards.borrow_mut().messages.intern_by_debug(message));
    }
}

impl Participants for Replay<'_> {
    /// Ignores the deadline: a reply may be any time late, as for a node that was suspended.
    fn send(&self, step: ParticipateRequest, _deadline: Instant) -> impl Future<Output = Vote> {
        self.send_with_retries(step)
    }

    /// Strays stand for the repetitions.
    async fn send_with_retries(&self, step: ParticipateRequest) -> Vote {
        let request = Request::Participate(step);
        let reply = self.call(Message { request: request.clone(), deadline: None }).await;
        // Only a shard that was merged away is not found.
        protocol::vote(&request, reply, |_| true)
    }

    fn step_deadline(&self) -> Instant {
        Instant::now() + Duration::from_secs(3600)
    }

    fn spawn_resolution(&self, transaction: TransactionRef, resolution: Resolution) {
        self.spawned.borrow_mut().push(Job::Plan(transaction, resolution));
    }

    fn spawn_forget(&self, forget: ParticipateRequest) {
        self.send_stray(forget);
    }
}

fn answer(result: Result<BatchWriteResponse, ServiceError>) -> Answer {
    match result {
        Ok(response) if response.succeeded => Answer::Applied(Timestamp(response.commit_timestamp)),
        Ok(response) => Answer::Refused(response.current.unwrap_or_default().key),
        Err(ServiceError::Yielded { .. }) => Answer::Yielded,
        Err(error) if error.outcome() == Outcome::NotApplied => Answer::NotApplied,
        Err(_) => Answer::Unknown,
    }
}
