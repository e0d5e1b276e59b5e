//! The states of the modelled cluster, and the events that lead from one to the next.
//!
//! A shard may execute a message while its sender waits, and from then on at any time: the message has become a *stray*,
//! and stays in the network for ever. So messages are lost, late and repeated. The exception is a write whose
//! response says "not applied". A task that is never continued has crashed.
//!
//! Any number of resolvers run, and they need no events. A resolver only adds strays, which force nothing to happen, and
//! one that starts a round earlier can hear all that a later one can. So a state keeps the earliest resolver of each
//! round, and copies of it take all its continuations at once.

use std::collections::BTreeSet;
use std::sync::Arc;

use foldhash::HashMap;
use kv_node_serving::serve::protocol::{Resolution, TransactionRef};
use kv_proto::ids::{ClientId, ShardId};
use kv_proto::timestamp::Timestamp;
use kv_raft::state_machine::in_memory::InMemoryShard;
use smallvec::SmallVec;

use crate::config::{Batch, Catalog, Change, Config, FIRST_SHARD, encode};
use crate::shards::{Delivery, Shards, Write};
use crate::table::{Id, IdSet, Table};
use crate::tasks::{Answer, Exchange, Job, Progress, Tasks};

/// The most shards of a configuration, including the child of its split.
const SHARDS_MAX: usize = 4;

/// One state of the search.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct State {
    pub(crate) durable: Durable,
    /// The tasks that serve requests, in ascending order.
    coordinators: SmallVec<Id, 4>,
    /// In ascending order.
    resolvers: SmallVec<Id, 24>,
    strays: IdSet,
}

/// The part of a state that survives the loss of all tasks and messages. The properties depend only on this part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Durable {
    pub(crate) now: Timestamp,
    /// The shards by id, from [`FIRST_SHARD`] on.
    shards: [Option<Id>; SHARDS_MAX],
    pub(crate) stage: Stage,
    pub(crate) history: Id,
}

/// The progress of the split or merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Stage {
    Unchanged,
    /// The source of the merge is frozen, and this copy of it is on its way to the target.
    Frozen(Id),
    /// The target has the keys. The source still answers inquiries and decisions.
    Absorbed,
    Changed,
}

/// The events that the properties judge. No shard or task reads them.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct History {
    /// The answer to each request, or `None` if it has not started.
    pub(crate) answers: Vec<Option<Answer>>,
    /// Every version that was written, in ascending order.
    pub(crate) writes: Vec<Write>,
    /// The clients whose session any shard has evicted.
    pub(crate) forgotten: BTreeSet<ClientId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// The request with this index arrives at its coordinator.
    Request(usize),
    /// A shard executes a message that changes it.
    Deliver(Id),
    /// A coordinator ends its round with the continuation of this index.
    Continue(Id, usize),
    Evict(ShardId, u8),
    /// The clock advances to this time.
    Tick(Timestamp),
    /// The split or merge takes its next step.
    Change,
}

impl Durable {
    pub(crate) fn shards(&self) -> impl Iterator<Item = (ShardId, Id)> + use<> {
        self.shards.into_iter().zip(FIRST_SHARD..).filter_map(|(state, id)| Some((ShardId(id), state?)))
    }

    fn shard(mut self, shard: ShardId) -> Option<Id> {
        *self.shard_mut(shard)
    }

    fn shard_mut(&mut self, shard: ShardId) -> &mut Option<Id> {
        self.shards.get_mut((shard.0 - FIRST_SHARD) as usize).expect("a configuration has at most four shards")
    }

    fn has_new_catalog(&self) -> bool {
        matches!(self.stage, Stage::Absorbed | Stage::Changed)
    }
}

impl From<Durable> for State {
    fn from(durable: Durable) -> Self {
        Self { durable, coordinators: SmallVec::new(), resolvers: SmallVec::new(), strays: IdSet::default() }
    }
}

/// The rules of the cluster, and the tables that the ids in its states refer to.
pub(crate) struct Cluster {
    pub(crate) config: Config,
    pub(crate) batches: Vec<Batch>,
    pub(crate) shards: Shards,
    pub(crate) tasks: Tasks,
    pub(crate) histories: Table<History>,
    /// The shard that is split, or the source of the merge.
    changing: Option<ShardId>,
    recoveries: HashMap<Id, SmallVec<Id, 2>>,
    requests: HashMap<(usize, Timestamp), Id>,
}

impl Cluster {
    pub(crate) fn new(config: Config) -> Self {
        let shards = Shards::new(&config);
        let changing = config.change.and_then(|(Change::Split(key) | Change::Merge(key))| {
            Some(shards.routing(Catalog::Old).view.shard_of_key(&encode(key))?.id())
        });
        Self {
            config,
            batches: config.batches(),
            shards,
            tasks: Tasks::default(),
            histories: Table::default(),
            changing,
            recoveries: HashMap::default(),
            requests: HashMap::default(),
        }
    }

    pub(crate) fn initial_state(&mut self) -> State {
        let answers = vec![None; self.config.requests.len()];
        let history = self.histories.intern(History { answers, writes: Vec::new(), forgotten: BTreeSet::new() });
        let mut durable = Durable { now: Timestamp(0), shards: [None; SHARDS_MAX], stage: Stage::Unchanged, history };
        for shard in self.config.view(Catalog::Old).shards() {
            let empty = InMemoryShard::new(shard.id(), shard.range.clone());
            *durable.shard_mut(shard.id()) = Some(self.shards.states.intern(empty));
        }
        durable.into()
    }

    /// Lists the events that may be next. [`Self::after`] rejects some of them.
    pub(crate) fn events(&mut self, state: &State, events: &mut Vec<Event>) {
        let durable = &state.durable;
        let answers = &self.histories.get(durable.history).answers;
        let mut unsent = SmallVec::<_, 4>::new();
        for (index, (request, answer)) in self.config.requests.iter().zip(answers).enumerate() {
            // Equal requests are interchangeable, so they start in order.
            if answer.is_none() && !unsent.contains(&request) {
                unsent.push(request);
                if request.1 == Catalog::Old || durable.has_new_catalog() {
                    events.push(Event::Request(index));
                }
            }
        }
        let mut strays = state.strays;
        for &task in &state.coordinators {
            self.tasks.awaited(task).iter().for_each(|message| strays.insert(*message));
            let continuations = self.tasks.continuations(&self.config, &mut self.shards, task).iter().enumerate();
            let possible = continuations
                .filter(|(_, next)| !next.progress.rejected.iter().any(|write| state.strays.contains(*write)));
            events.extend(possible.map(|(index, _)| Event::Continue(task, index)));
        }
        strays.for_each(|message| {
            if !self.delivery(durable, message).is_read {
                events.push(Event::Deliver(message));
            }
        });
        for (id, _) in durable.shards() {
            if durable.now > Timestamp(0) {
                events.extend(self.batches.iter().map(|batch| Event::Evict(id, batch.client)));
            }
        }
        let mut times = self.config.later_seconds.iter().map(|seconds| Timestamp::from_millis(seconds * 1000));
        events.extend(times.find(|time| *time > durable.now).map(Event::Tick));
        if self.config.change.is_some() && durable.stage != Stage::Changed {
            events.push(Event::Change);
        }
    }

    /// Returns the state after an event, or `None` if the event is impossible.
    pub(crate) fn after(&mut self, before: &State, event: Event) -> Option<State> {
        let mut state = before.clone();
        let now = state.durable.now;
        let mut executed = None;
        match event {
            Event::Request(index) => {
                self.record_answer(&mut state, index, Answer::Unknown);
                let new = || self.tasks.jobs.intern_by_debug(Job::Serve(index, now));
                let job = *self.requests.entry((index, now)).or_insert_with(new);
                self.start(&mut state, job);
            }
            Event::Deliver(message) => {
                executed = Some(Exchange { message, reply: self.deliver(&mut state, message) });
                state.strays.insert(message);
            }
            Event::Continue(task, index) => {
                let continuation = self.tasks.continuations(&self.config, &mut self.shards, task).get(index)?;
                let progress = Arc::clone(&continuation.progress);
                state.coordinators.retain(|other| *other != task);
                self.add(&mut state, &progress);
            }
            Event::Evict(shard, client) => {
                let client = ClientId(client.into());
                let shard = state.durable.shard_mut(shard);
                *shard = Some(self.shards.evict((*shard)?, client, now)?);
                self.record(&mut state, |history| _ = history.forgotten.insert(client));
            }
            Event::Tick(time) => state.durable.now = time,
            Event::Change => self.change(&mut state.durable)?,
        }
        for task in &mut state.coordinators {
            *task = self.listen(&state.durable, *task, executed.filter(|_| before.coordinators.contains(task)));
        }
        state.coordinators.sort_unstable();
        self.run_resolvers(before, &mut state, executed);
        Some(state)
    }

    /// Starts a resolver for each record, and takes every continuation that the last event has made possible.
    fn run_resolvers(&mut self, before: &State, state: &mut State, executed: Option<Exchange>) {
        for (_, shard) in state.durable.shards().filter(|(id, shard)| before.durable.shard(*id) != Some(*shard)) {
            self.recoveries(shard).into_iter().for_each(|job| self.start(state, job));
        }
        // The loop appends the resolvers that it starts.
        let mut index = 0;
        while let Some(task) = state.resolvers.get_mut(index) {
            let (earlier, is_new) = (*task, index >= before.resolvers.len());
            *task = self.listen(&state.durable, earlier, executed.filter(|_| !is_new));
            if is_new || *task != earlier {
                let continuations = self.tasks.continuations(&self.config, &mut self.shards, *task).iter();
                let all: SmallVec<_, 8> = continuations.map(|next| Arc::clone(&next.progress)).collect();
                all.iter().for_each(|progress| self.add(state, progress));
            }
            index += 1;
        }
        state.resolvers.sort_unstable();
    }

    /// Lets a task hear the reply to the message that was just executed, and the replies that change no shard.
    fn listen(&mut self, durable: &Durable, mut task: Id, executed: Option<Exchange>) -> Id {
        for message in SmallVec::<Id, SHARDS_MAX>::from(self.tasks.awaited(task)) {
            let delivery = self.delivery(durable, message);
            let read = delivery.is_read.then_some(Exchange { message, reply: delivery.reply });
            for exchange in executed.filter(|executed| executed.message == message).into_iter().chain(read) {
                task = self.tasks.hear(task, exchange);
            }
        }
        task
    }

    /// Lets each leader resolve its records, one after the other and without any fault.
    pub(crate) fn recover_all(&mut self, mut durable: Durable) -> Durable {
        let jobs: Vec<Id> = durable.shards().flat_map(|(_, shard)| self.recoveries(shard)).collect();
        for job in jobs {
            let mut state = State::from(durable);
            self.start(&mut state, job);
            while let Some(task) = state.resolvers.pop() {
                let awaited = self.tasks.awaited(task).to_vec().into_iter();
                let round: Vec<_> =
                    awaited.map(|message| Exchange { message, reply: self.deliver(&mut state, message) }).collect();
                let progress = self.tasks.resume(&self.config, &mut self.shards, task, &round);
                self.add(&mut state, &progress);
            }
            let strays = state.strays;
            strays.for_each(|message| _ = self.deliver(&mut state, message));
            durable = state.durable;
        }
        durable
    }

    /// Returns the effects that a message would have now.
    pub(crate) fn delivery(&mut self, durable: &Durable, message: Id) -> Delivery {
        let shard = self.shards.messages.get(message).shard();
        let is_leftover_source = durable.stage == Stage::Absorbed && Some(shard) == self.changing;
        let catalog = if durable.has_new_catalog() && !is_leftover_source { Catalog::New } else { Catalog::Old };
        self.shards.deliver(durable.shard(shard), message, durable.now, catalog)
    }

    /// Executes a message, and returns its reply.
    fn deliver(&mut self, state: &mut State, message: Id) -> Id {
        let Delivery { shard, reply, writes, .. } = self.delivery(&state.durable, message);
        *state.durable.shard_mut(self.shards.messages.get(message).shard()) = shard;
        if let Some(writes) = writes {
            let writes = self.shards.writes.get(writes).clone();
            self.record(state, |history| {
                history.writes.extend(writes);
                history.writes.sort_unstable();
            });
        }
        reply
    }

    /// Returns the jobs that a shard's leader starts for its records.
    fn recoveries(&mut self, shard: Id) -> SmallVec<Id, 2> {
        let jobs = self.recoveries.entry(shard).or_insert_with(|| {
            let records = self.shards.records(shard);
            let jobs =
                records.iter().map(|record| Job::Plan(TransactionRef::of_part(record, true), Resolution::of(record)));
            jobs.map(|job| self.tasks.jobs.intern_by_debug(job)).collect()
        });
        jobs.clone()
    }

    fn start(&mut self, state: &mut State, job: Id) {
        let progress = self.tasks.start(&self.config, &mut self.shards, job);
        self.add(state, &progress);
    }

    fn add(&mut self, state: &mut State, progress: &Progress) {
        for &task in &progress.tasks {
            if matches!(self.tasks.job(task), Job::Serve(..)) {
                state.coordinators.push(task);
            } else if state.resolvers.iter().all(|other| self.tasks.round_start(*other) != task) {
                state.resolvers.push(task);
            }
        }
        progress.strays.iter().for_each(|message| state.strays.insert(*message));
        if let Some((index, answer)) = progress.answer.as_ref().filter(|(_, answer)| *answer != Answer::Unknown) {
            self.record_answer(state, *index, answer.clone());
        }
    }

    fn record_answer(&mut self, state: &mut State, index: usize, answer: Answer) {
        self.record(state, |history| *history.answers.get_mut(index).expect("the request exists") = Some(answer));
    }

    fn record(&mut self, state: &mut State, edit: impl FnOnce(&mut History)) {
        let mut history = self.histories.get(state.durable.history).clone();
        edit(&mut history);
        state.durable.history = self.histories.intern(history);
    }

    fn change(&mut self, durable: &mut Durable) -> Option<()> {
        let changing = self.changing?;
        let id = durable.shard(changing)?;
        let states = &mut self.shards.states;
        let mut shard = states.get(id).clone();
        durable.stage = match (self.config.change?, durable.stage) {
            (_, Stage::Changed) => return None,
            (Change::Split(key), _) => {
                let child = shard.split(&encode(key), self.config.child())?;
                *durable.shard_mut(self.config.child()) = Some(states.intern(child));
                *durable.shard_mut(changing) = Some(states.intern(shard));
                Stage::Changed
            }
            (Change::Merge(_), Stage::Unchanged) => {
                let frozen = shard.freeze().then(|| states.intern(shard))?;
                *durable.shard_mut(changing) = Some(frozen);
                Stage::Frozen(frozen)
            }
            (Change::Merge(_), Stage::Frozen(copy)) => {
                let target = ShardId(changing.0 - 1);
                let mut wider = states.get(durable.shard(target)?).clone();
                wider.absorb(durable.now, states.get(copy)).expect("the target precedes the source");
                *durable.shard_mut(target) = Some(states.intern(wider));
                Stage::Absorbed
            }
            (Change::Merge(_), Stage::Absorbed) => {
                *durable.shard_mut(changing) = None;
                Stage::Changed
            }
        };
        Some(())
    }
}
