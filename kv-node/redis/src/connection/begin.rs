//! Starts a parsed Redis request: determines which earlier commands it must wait for, checks permissions, and
//! dispatches it.

use std::time::Instant;

use bytes::Bytes;
use kv_proto::slot::Slot;
use kv_resp::Reply;
use kv_values::spec::Effect;

use super::{Connection, Owed, Work};
use crate::blocking;
use crate::client::Replies;
use crate::commands::{self, Command, Run};
use crate::failure::{Failure, NO_ROOM, Result, error};
use crate::node::Lane;
use crate::order::Turn;
use crate::request::{Decoded, Request};
use crate::session::job;
use crate::transaction::Transaction;

impl Connection {
    /// Starts as many buffered requests as possible. Returns whether any was started.
    pub(super) fn begin_all(&mut self) -> bool {
        let mut has_moved = false;
        while !self.is_over && !self.order.is_shut() && !self.wire.is_full() {
            let Some(decoded) = self.next.take().or_else(|| self.wire.request()) else {
                self.is_over = !self.wire.is_reading();
                self.order.rest();
                break;
            };
            match decoded {
                Decoded::Request(request) => self.next = self.begin(request).map(Decoded::Request),
                Decoded::Skipped(failure) => self.refuse(failure),
                Decoded::Broken(failure) => {
                    self.refuse(failure);
                    self.end();
                }
            }
            if self.next.is_some() {
                break;
            }
            has_moved = true;
        }
        has_moved
    }

    fn refuse(&mut self, failure: Failure) {
        self.transaction.spoil();
        self.owe(Work::Refused(failure), None, (Turn::Free, 0), (Bytes::new(), Instant::now()));
    }

    /// Starts a request, or returns it if it must wait for earlier ones.
    fn begin(&mut self, request: Request) -> Option<Request> {
        let command = match commands::find(&request.words) {
            Ok(command) => command,
            Err(failure) => {
                self.refuse(failure);
                return None;
            }
        };
        let is_queued = self.transaction.queued().is_some() && !command.run.acts_in_transaction();
        let turn = if is_queued { Turn::Free } else { self.turn(command, &request.words) };
        let bytes = request.frame.len() + if matches!(command.run, Run::Exec) { self.transaction.bytes() } else { 0 };
        if !self.order.allows(turn, bytes) {
            return Some(request);
        }
        let (Request { words, frame }, began) = (request, Instant::now());
        let work = self
            .permit(command, is_queued)
            .and_then(|()| if is_queued { self.queue(command, words) } else { self.start(command, words, turn) });
        let work = work.unwrap_or_else(|failure| {
            self.transaction.spoil();
            Work::Refused(failure)
        });
        let mut state = self.session.client.state.lock();
        (state.last, state.queued) = ((command.spec.name, began), self.transaction.queued());
        drop(state);
        self.owe(work, Some(command), (turn, bytes), (frame, began));
        None
    }

    fn owe(
        &mut self,
        work: Work,
        command: Option<&'static Command>,
        (turn, bytes): (Turn, usize),
        (frame, began): (Bytes, Instant),
    ) {
        let is_about_replies = command.is_some_and(|command| matches!(command.spec.name, "client|reply" | "reset"));
        let is_muted = self.settings.replies != Replies::On && !is_about_replies;
        if is_muted && self.settings.replies == Replies::Skip {
            self.settings.replies = Replies::On;
            self.session.client.state.lock().settings.replies = Replies::On;
        }
        self.order.begin(turn, bytes);
        self.owed.push_back(Owed { work, command, turn, bytes, frame, began, is_muted });
    }

    fn turn(&self, command: &Command, words: &[Bytes]) -> Turn {
        match command.run {
            // The versions from a pending WATCH must arrive before they are used or cleared.
            Run::Exec | Run::Discard | Run::Unwatch if self.watches > 0 => Turn::Alone,
            Run::Quick(_) | Run::Multi | Run::Discard | Run::Unwatch => Turn::Free,
            Run::Exec if self.transaction.is_plain() => Turn::of(self.lane(self.transaction.first_key())),
            Run::Job | Run::Watch if self.is_plain(command, words) => {
                // A script reads one key at a time, which is fast only on the leader of its keys.
                let is_scattered = self.order.is_scattered() && command.spec.effect != Effect::Script;
                let across = is_scattered.then(|| self.session.shared.node.lane_across(self.settings.database));
                Turn::of(across.flatten().unwrap_or_else(|| self.lane(command.spec.keys.first(words))))
            }
            Run::Publish => Turn::Message,
            Run::Job | Run::Watch | Run::Exec | Run::Now(_) | Run::Later(_) | Run::Reset | Run::Quit => Turn::Alone,
        }
    }

    /// Returns whether the command is a single job in a shard queue, with no special handling.
    fn is_plain(&self, command: &Command, words: &[Bytes]) -> bool {
        let effect = command.spec.effect;
        !effect.blocks() && effect != Effect::Scans && commands::instead(&self.session, command, words).is_none()
    }

    fn lane(&self, key: Option<&Bytes>) -> Lane {
        let before = self.order.lane().filter(|_| key.is_none());
        before.unwrap_or_else(|| self.session.shared.lane(self.settings.database, key))
    }

    fn permit(&self, command: &Command, is_queued: bool) -> Result<()> {
        // The permissions for a job are checked when it is submitted.
        if is_queued || !matches!(command.run, Run::Job | Run::Exec) {
            command.permit(&self.session)?;
        }
        let name = command.spec.name;
        if self.settings.only_listens() && !name.ends_with("subscribe") && !matches!(name, "ping" | "quit" | "reset") {
            let allowed = "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
            return Err(format!("ERR Can't execute '{name}': {allowed}").into());
        }
        Ok(())
    }

    fn queue(&mut self, command: &'static Command, words: Vec<Bytes>) -> Result<Work> {
        if self.wire.is_short() {
            return Err(NO_ROOM);
        }
        Ok(Work::Done(Ok(self.transaction.queue(&self.session, command, words)?)))
    }

    fn start(&mut self, command: &'static Command, words: Vec<Bytes>, turn: Turn) -> Result<Work> {
        let is_open = self.transaction.queued().is_some();
        Ok(match command.run {
            Run::Job => self.start_job(command, words, turn)?,
            Run::Quick(run) | Run::Now(run) => Work::Done(run(&self.session, command.args(&words))),
            Run::Later(_) => self.task(command, words),
            Run::Publish => Work::Task(commands::publish(&self.session, command.args(&words))?),
            Run::Multi => Work::Done(self.transaction.open()),
            Run::Exec => self.exec(turn)?,
            Run::Watch if is_open => Work::Done(Err(error("ERR WATCH inside MULTI is not allowed"))),
            Run::Watch => {
                let keys = command.args(&words).rest().to_vec();
                let pending = self.session.submit(self.lane_of(turn, keys.first()), job(words))?;
                self.watches += 1;
                Work::Watch(pending, keys)
            }
            Run::Discard if !is_open => Work::Done(Err(error("ERR DISCARD without MULTI"))),
            Run::Discard | Run::Unwatch => {
                self.transaction = Transaction::default();
                Work::Done(Ok(Reply::OK))
            }
            Run::Reset => {
                self.transaction = Transaction::default();
                Work::Done(Ok(commands::reset(&self.session)))
            }
            Run::Quit => {
                self.session.client.state.lock().settings.is_quitting = true;
                Work::Done(Ok(Reply::OK))
            }
        })
    }

    fn lane_of(&self, turn: Turn, key: Option<&Bytes>) -> Lane {
        if let Turn::Job(lane) = turn { lane } else { self.lane(key) }
    }

    fn start_job(&self, command: &'static Command, words: Vec<Bytes>, turn: Turn) -> Result<Work> {
        self.redirect(command, &words)?;
        if let Turn::Job(lane) = turn {
            return Ok(Work::Job(self.session.submit(lane, job(words))?));
        }
        Ok(self.task(command, words))
    }

    fn task(&self, command: &'static Command, words: Vec<Bytes>) -> Work {
        let session = self.session.clone();
        Work::Task(Box::pin(async move {
            if command.spec.effect.blocks() {
                blocking::run(&session, command.group, words).await
            } else {
                command.run(&session, &words).await
            }
        }))
    }

    fn exec(&mut self, turn: Turn) -> Result<Work> {
        let transaction = match self.transaction.close(self.settings.database) {
            Ok(transaction) => transaction,
            Err(failure) => return Ok(Work::Done(Err(failure))),
        };
        if let Turn::Job(lane) = turn {
            return Ok(Work::Job(self.session.submit(lane, transaction.into_job())?));
        }
        let session = self.session.clone();
        Ok(Work::Task(Box::pin(async move { transaction.run(&session).await })))
    }

    /// On the cluster port, returns MOVED if another reachable node leads the key's slot. This is only an optimization:
    /// any node can serve any key.
    fn redirect(&self, command: &Command, words: &[Bytes]) -> Result<()> {
        let shared = &self.session.shared;
        if let Some(own) = self.node
            && !(self.settings.reads_anywhere && matches!(command.spec.effect, Effect::Reads | Effect::BlocksToRead))
            && let Some(slot) = command.spec.keys.first(words).map(|key| Slot::of(key))
            && let Some(leader) = shared.node.leader(slot).filter(|leader| *leader != own)
            && let Some(address) = shared.relay.address(leader).filter(|_| shared.node.others().contains(&leader))
        {
            self.session.standing()?;
            return Err(format!("MOVED {} {}", slot.get(), address.replace(['[', ']'], "")).into());
        }
        Ok(())
    }
}
