//! One Redis client: its operations on the registers, a counter and a queue, and their histories.
//!
//! Invariants: every value and every element of the queue is written by one request.
//!
//! Not here: the commands of a register (`registers`).

use std::time::Duration;

use kv_checkers::history::{ApplyStatus, Call, Operation, Outcome, Versioned};
use kv_checkers::objects::{Timed, counter, queue};
use kv_resp::Reply;
use kv_workloads::context::Context;
use kv_workloads::recorder::{ObjectHistory, Recorder};
use kv_workloads::resp;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use super::connection::{Connection, Failure};
use super::registers::{REGISTERS, Register};
use crate::world::World;

/// Outlasts an election, but leaves some outcomes unknown.
const SHORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Outlasts a node's own retries, so that its claim that a command was not applied is judged.
pub(crate) const LONG_TIMEOUT: Duration = Duration::from_secs(12);

/// All clients use the same register for this long, so that their commands conflict.
const FOCUS_INTERVAL_NS: u64 = 1_000_000_000;

/// A few elements of the queue fill a page.
const ELEMENT_BYTES: usize = 500;
const VALUES_PER_CLIENT: u64 = 1_000_000;

pub(super) struct Client {
    context: Context,
    world: World,
    process: u64,
    connection: Connection,
    rng: StdRng,
    last_value: u64,
    registers: Recorder,
    counter: ObjectHistory<counter::Call>,
    queue: ObjectHistory<queue::Call>,
}

/// The operations of a client that has ended.
pub(super) struct Histories {
    pub(super) registers: Vec<Operation>,
    pub(super) counter: Vec<Timed<counter::Call>>,
    pub(super) queue: Vec<Timed<queue::Call>>,
}

impl Client {
    pub(super) fn new(context: &Context, world: &World, process: u64, database: u32) -> Self {
        let timeout = if process == 0 { LONG_TIMEOUT } else { SHORT_TIMEOUT };
        Self {
            context: context.clone(),
            world: world.clone(),
            process,
            connection: Connection::new(world, database, timeout),
            rng: context.rng(process),
            last_value: process * VALUES_PER_CLIENT,
            registers: context.main_recorder().sibling(),
            counter: context.main_recorder().object(),
            queue: context.main_recorder().object(),
        }
    }

    /// Issues random operations until the load is over.
    pub(super) async fn run(mut self) -> Histories {
        while self.context.pace(&mut self.rng).await {
            let mut shared_rng =
                self.world.plan.rng(&format!("redis/focus/{}", self.context.now() / FOCUS_INTERVAL_NS));
            let register = *REGISTERS.choose(&mut shared_rng).expect("there are registers");
            let view = *register.views().choose(&mut self.rng).unwrap_or(&register);
            match self.rng.random_range(0..16) {
                0..=2 => _ = self.read(register).await,
                3..=4 => _ = self.read(view).await,
                5..=6 => self.write(register).await,
                7..=8 => self.swap(register).await,
                9..=10 => _ = self.compare_and_set(register).await,
                11..=12 => self.increment().await,
                13..=14 => self.push().await,
                _ => _ = self.pop().await,
            }
        }
        self.into_histories()
    }

    pub(super) fn into_histories(self) -> Histories {
        Histories {
            registers: self.registers.take().operations,
            counter: self.counter.take(),
            queue: self.queue.take(),
        }
    }

    /// Reads every register and the counter, with retries.
    pub(super) async fn read_all(&mut self) {
        for register in REGISTERS {
            while self.read(register).await.is_err() {
                self.context.back_off().await;
            }
        }
        loop {
            let invoke = self.context.now();
            if let Ok(value) = self.number("GET counter").await {
                return self.counter.add(invoke, ApplyStatus::Applied, counter::Call::Read(value.unwrap_or(0)));
            }
            self.context.back_off().await;
        }
    }

    /// Empties the queue, as its checker requires.
    pub(super) async fn drain(&mut self) {
        loop {
            match self.pop().await {
                Ok(Some(_)) => {}
                Ok(None) => return,
                Err(_) => self.context.back_off().await,
            }
        }
    }

    fn new_value(&mut self) -> u64 {
        self.last_value += 1;
        self.last_value
    }

    async fn read(&mut self, register: Register) -> Result<Option<String>, Failure> {
        let invoke = self.context.now();
        let replies = self.connection.atomically(&register.read()).await?;
        let value = register.value(&replies);
        let entry = value.clone().map(|value| Versioned { value, version: 0 });
        self.registers.add(self.process, invoke, Call::read(register.name), Outcome::Found { entry });
        Ok(value)
    }

    async fn write(&mut self, register: Register) {
        let value = self.new_value().to_string();
        let invoke = self.context.now();
        let replies = self.connection.atomically(&register.write(&value)).await;
        self.registers.add(
            self.process,
            invoke,
            Call::Write { key: register.name.to_owned(), value },
            outcome(&replies),
        );
    }

    /// Reads and writes in one transaction. If it were applied twice, it would read its own value.
    async fn swap(&mut self, register: Register) {
        let key = register.name.to_owned();
        let value = self.new_value().to_string();
        let invoke = self.context.now();
        let replies = self.transaction([register.read(), register.write(&value)].concat()).await;
        let call = match &replies {
            Ok(replies) => Call::CompareAndSet { key, expect: register.value(replies), set: value },
            Err(_) => Call::Write { key, value },
        };
        self.registers.add(self.process, invoke, call, outcome(&replies));
    }

    async fn compare_and_set(&mut self, register: Register) -> Result<(), Failure> {
        self.connection.command(&format!("WATCH {}", register.keys().join(" "))).await?;
        // Reading several parts would take an EXEC, which ends the WATCH.
        let view = *register.views().choose(&mut self.rng).unwrap_or(&register);
        let expect = self.read(view).await?;
        let set = self.new_value().to_string();
        let invoke = self.context.now();
        let replies = self.transaction(register.write(&set)).await;
        self.registers.add(
            self.process,
            invoke,
            Call::CompareAndSet { key: register.name.to_owned(), expect, set },
            outcome(&replies),
        );
        Ok(())
    }

    /// Runs a transaction on the leader of a random shard, which its first key selects. A single leader would only
    /// queue the writes of a register, and none would conflict.
    async fn transaction(&mut self, mut commands: Vec<String>) -> Result<Vec<Reply>, Failure> {
        commands.insert(0, format!("EXISTS {}", self.rng.random::<u16>()));
        Ok(self.connection.transaction(&commands).await?.into_iter().skip(1).collect())
    }

    async fn increment(&mut self) {
        let invoke = self.context.now();
        let result = self.number("INCR counter").await;
        self.counter.add(invoke, outcome(&result).apply_status(), counter::Call::Increment(result.ok().flatten()));
    }

    async fn push(&mut self) {
        let element = self.new_value();
        let invoke = self.context.now();
        let result = self.number(&format!("RPUSH queue {element:0ELEMENT_BYTES$}")).await;
        self.queue.add(invoke, outcome(&result).apply_status(), queue::Call::Push(element));
    }

    async fn pop(&mut self) -> Result<Option<u64>, Failure> {
        let invoke = self.context.now();
        let result = self.number("LPOP queue").await;
        self.queue.add(invoke, outcome(&result).apply_status(), queue::Call::Pop(result.ok().flatten()));
        result
    }

    /// Sends a command whose reply is a number or null.
    async fn number(&mut self, command: &str) -> Result<Option<u64>, Failure> {
        self.connection.command(command).await.map(|reply| resp::number(&reply))
    }
}

/// Returns the outcome of a write. Redis has no versions.
fn outcome<T>(result: &Result<T, Failure>) -> Outcome {
    match result {
        Ok(_) => Outcome::Written { version: 0 },
        Err(Failure::NotApplied) => Outcome::NotApplied { reason: "refused".to_owned() },
        Err(Failure::Unknown) => Outcome::Unknown { reason: "no reply".to_owned() },
    }
}
