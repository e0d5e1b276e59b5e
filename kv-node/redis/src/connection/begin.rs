//! Starts a parsed Redis request once the earlier commands allow it: checks permissions, and dispatches it.
//!
//! Not here: choosing its queue (`routing`).

use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use kv_proto::slot::Slot;
use kv_resp::Reply;
use kv_values::round::Lookups;
use kv_values::spec::Effect;

use super::admission::{admit, submit_to};
use super::timeout::Burst;
use super::{Connection, InFlightRequest, RequestState, watch};
use crate::blocking;
use crate::client::ReplyMode;
use crate::commands::{self, Command, Handler};
use crate::failure::{Failure, OUT_OF_MEMORY, Result, error};
use crate::pipeline::Dependency;
use crate::request::{Decoded, Request};
use crate::session::{Session, job};
use crate::transaction::Transaction;

impl Connection {
    /// Starts as many buffered requests as possible. Returns whether any was started.
    pub(super) fn begin_all(&mut self) -> bool {
        let mut has_moved = false;
        while !self.is_closing && !self.is_paused() {
            let Some(decoded) = self.next.take().or_else(|| self.wire.request()) else {
                self.is_closing = !self.wire.is_reading();
                self.pipeline.rest();
                if self.in_flight.is_empty() && self.wire.is_drained() {
                    self.retries.end_burst();
                    self.burst = Burst::default();
                    self.session.client.is_new_burst.store(true, Ordering::Relaxed);
                }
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
        self.submit_group();
        has_moved
    }

    fn refuse(&mut self, failure: Failure) {
        self.transaction.abort();
        let is_muted = self.mute_next_reply(None);
        self.track(InFlightRequest {
            work: RequestState::Refused(failure),
            command: None,
            dependency: Dependency::Free,
            bytes: 0,
            frame: Bytes::new(),
            began: Instant::now(),
            is_muted,
            may_write: false,
            cached: None,
            push: None,
            lookups: Lookups::default(),
        });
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
        let dependency = if is_queued {
            Dependency::Free
        } else {
            self.look_ahead(command, &request.words);
            self.dependency(command, &request.words)
        };
        let bytes =
            request.frame.len() + if matches!(command.run, Handler::Exec) { self.transaction.bytes() } else { 0 };
        // Backpressure: deep pipelines wait in their sockets instead of filling the shard queues.
        let is_throttled = self.pipeline.queue_id().is_some() && self.session.shared.node.is_congested();
        if is_throttled || !self.pipeline.allows(dependency, bytes) {
            return Some(request);
        }
        if !is_queued && self.must_yield(command, &request.words) {
            return Some(request);
        }
        let mut cached = None;
        if !is_queued && self.session.shared.tracking.is_active() {
            let Some(keys) = self.register_keys(command, &request.words) else { return Some(request) };
            cached = Some(keys);
        }
        let Request { words, frame } = request;
        let push = if is_queued { None } else { self.record_push(command, &words) };
        let began = self.select_group(command, dependency, bytes);
        let started = self.permit(command, is_queued).and_then(|()| {
            if is_queued {
                return Ok((self.queue(command, words)?, false));
            }
            let may_write = self.check_start(command)?;
            Ok((self.start(command, words, dependency)?, may_write))
        });
        let (work, may_write) = started.unwrap_or_else(|failure| {
            self.transaction.abort();
            (RequestState::Refused(failure), false)
        });
        let mut state = self.session.client.state.lock();
        (state.last, state.queued) = ((command.spec.name, began), self.transaction.queued());
        drop(state);
        let is_muted = self.mute_next_reply(Some(command));
        self.track(InFlightRequest {
            work,
            command: Some(command),
            dependency,
            bytes,
            frame,
            began,
            is_muted,
            may_write,
            cached,
            push,
            lookups: Lookups::default(),
        });
        None
    }

    /// Returns whether CLIENT REPLY suppresses the reply to this request. A suppressed reply ends CLIENT REPLY SKIP.
    fn mute_next_reply(&mut self, command: Option<&Command>) -> bool {
        let is_about_replies = command.is_some_and(|command| matches!(command.spec.name, "client|reply" | "reset"));
        let is_muted = self.settings.replies != ReplyMode::On && !is_about_replies;
        if is_muted && self.settings.replies == ReplyMode::Skip {
            self.settings.replies = ReplyMode::On;
            self.session.client.state.lock().settings.replies = ReplyMode::On;
        }
        is_muted
    }

    fn track(&mut self, request: InFlightRequest) {
        if !matches!(request.work, RequestState::Grouped) {
            self.submit_group();
        }
        self.pipeline.begin(request.dependency, request.bytes);
        self.in_flight.push_back(request);
    }

    fn permit(&self, command: &Command, is_queued: bool) -> Result<()> {
        // The permissions for a job are checked when it is submitted.
        if is_queued || !matches!(command.run, Handler::Job | Handler::Exec) {
            command.permit(&self.session)?;
        }
        if self.settings.is_monitor && command.spec.effect != Effect::None {
            return Err(error("ERR a connection in MONITOR mode cannot access keys: send RESET first"));
        }
        let name = command.spec.name;
        if self.settings.only_listens() && !name.ends_with("subscribe") && !matches!(name, "ping" | "quit" | "reset") {
            let allowed = "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
            return Err(format!("ERR Can't execute '{name}': {allowed}").into());
        }
        Ok(())
    }

    fn queue(&mut self, command: &'static Command, words: Vec<Bytes>) -> Result<RequestState> {
        if self.wire.is_oversized() {
            return Err(OUT_OF_MEMORY);
        }
        Ok(RequestState::Done(Ok(self.transaction.queue(&self.session, command, words)?)))
    }

    fn start(&mut self, command: &'static Command, words: Vec<Bytes>, dependency: Dependency) -> Result<RequestState> {
        if self.session.shared.monitors.is_active() {
            self.show_to_monitors(command, &words);
        }
        let is_open = self.transaction.queued().is_some();
        Ok(match command.run {
            Handler::Job => self.start_job(command, words, dependency)?,
            Handler::Quick(run) | Handler::Now(run) => RequestState::Done(run(&self.session, command.args(&words))),
            Handler::Later(_) => self.task(command, words),
            Handler::Publish => {
                let message = commands::publication(command.args(&words))?;
                let publish =
                    move |session: &Session, job| commands::publish(session, &job, &message).map(RequestState::Task);
                admit(&self.session, self.settings.database, job(words), publish)?
            }
            Handler::Multi => RequestState::Done(self.transaction.open()),
            Handler::Exec => self.exec(dependency)?,
            Handler::Watch if is_open => RequestState::Done(Err(error("ERR WATCH inside MULTI is not allowed"))),
            Handler::Watch => {
                let keys = command.args(&words).rest().to_vec();
                let database = self.settings.database;
                let submit = move |session: &Session, job| Ok(watch::submit(session, database, dependency, job, keys));
                let work = admit(&self.session, database, job(words), submit)?;
                self.watches += usize::from(matches!(work, RequestState::Watch(..)));
                work
            }
            Handler::Discard if !is_open => RequestState::Done(Err(error("ERR DISCARD without MULTI"))),
            Handler::Discard | Handler::Unwatch => {
                self.transaction = Transaction::default();
                RequestState::Done(Ok(Reply::OK))
            }
            Handler::Reset => {
                self.transaction = Transaction::default();
                RequestState::Done(Ok(commands::reset(&self.session)))
            }
            Handler::Quit => {
                self.session.client.state.lock().settings.is_quitting = true;
                RequestState::Done(Ok(Reply::OK))
            }
        })
    }

    /// Shows a command to the monitors. As in Redis, administrative commands are omitted: CONFIG SET may carry a password.
    fn show_to_monitors(&self, command: &'static Command, words: &[Bytes]) {
        if command.permit(&self.session).is_err() {
            return;
        }
        let commands = self.transaction.run_by(command).chain([(command, words)]);
        for (command, words) in commands.filter(|(command, _)| !command.is_admin()) {
            self.session.shared.monitors.show(&self.session.client, self.settings.database, command.spec.name, words);
        }
    }

    fn start_job(
        &mut self,
        command: &'static Command,
        words: Vec<Bytes>,
        dependency: Dependency,
    ) -> Result<RequestState> {
        self.redirect(command, &words)?;
        if let Some(group) = &mut self.read_group {
            return group.push(&self.session, job(words));
        }
        if let Dependency::Job(queue_id) = dependency {
            return admit(&self.session, queue_id.database, job(words), submit_to(queue_id));
        }
        Ok(self.task(command, words))
    }

    fn task(&self, command: &'static Command, words: Vec<Bytes>) -> RequestState {
        let session = self.session.clone();
        RequestState::Task(Box::pin(async move {
            if command.spec.effect.blocks() {
                blocking::run(&session, command.group, words).await
            } else {
                command.run(&session, &words).await
            }
        }))
    }

    fn exec(&mut self, dependency: Dependency) -> Result<RequestState> {
        let transaction = match self.transaction.close(self.settings.database) {
            Ok(transaction) => transaction,
            Err(failure) => return Ok(RequestState::Done(Err(failure))),
        };
        if let Dependency::Job(queue_id) = dependency {
            return admit(&self.session, queue_id.database, transaction.into_job(), submit_to(queue_id));
        }
        let session = self.session.clone();
        Ok(RequestState::Task(Box::pin(async move { transaction.run(&session).await })))
    }

    /// On the cluster port, returns MOVED if another reachable node leads the key's slot. This is only an optimization:
    /// any node can serve any key. A pipeline with a transaction is not redirected, because ioredis would repeat it whole.
    fn redirect(&self, command: &Command, words: &[Bytes]) -> Result<()> {
        let shared = &self.session.shared;
        if let Some(own) = self.node
            && !(self.settings.reads_anywhere && matches!(command.spec.effect, Effect::Reads | Effect::BlocksToRead))
            && let Some(slot) = command.spec.keys.first(words).map(|key| Slot::of(key))
            && let Some(leader) = shared.node.leader(slot).filter(|leader| *leader != own)
            && let Some(address) =
                shared.relay.address(leader).filter(|_| shared.node.reachable_nodes().contains(&leader))
            && self.retries.allows_redirect()
            && !self.wire.may_hold_transaction()
        {
            self.session.identity()?;
            return Err(format!("MOVED {} {}", slot.get(), address.replace(['[', ']'], "")).into());
        }
        Ok(())
    }
}
