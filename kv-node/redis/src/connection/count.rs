//! Adds a completed request to the node's statistics and slow log, and a denied one to its audit log.

use std::time::{Duration, Instant};

use kv_resp::{Reply, error_code};
use kv_values::spec::Effect;

use super::{Connection, InFlightRequest, RequestState};
use crate::commands::Handler;
use crate::pipeline::Dependency;
use crate::request::words_of;
use crate::session::Session;

/// The time that the requests with one start time have taken.
#[derive(Clone, Copy)]
pub(super) struct Latency {
    began: Instant,
    took: Duration,
    is_slow: bool,
}

impl Connection {
    pub(super) fn count(&mut self, in_flight: &InFlightRequest, reply: Option<&Reply>) {
        let Session { shared, client } = &self.session;
        let stats = &shared.stats;
        stats.count_lookups(client.id, in_flight.lookups);
        let error = reply.and_then(error_text);
        error.iter().for_each(|text| self.count_error(in_flight, text));
        let Some(command) = in_flight.command else { return };
        let Some(calls) = stats.of(command.number) else { return };
        if matches!(in_flight.work, RequestState::Refused(_)) {
            return calls.rejected.add(client.id, 1);
        }
        error.iter().for_each(|_| calls.failed.add(client.id, 1));
        if let (Handler::Exec, Some(Reply::Array(replies))) = (command.run, reply) {
            replies.iter().filter_map(error_text).for_each(|text| self.count_error(in_flight, text));
        }
        // Time spent blocked is not latency. Neither is the time for which a reply that was ready at once, such as PONG
        // or QUEUED, waited behind other commands.
        if command.spec.effect.blocks() || in_flight.dependency == Dependency::Free {
            return calls.untimed.add(client.id, 1);
        }
        let began = in_flight.began;
        self.latency.take_if(|latency| latency.began != began);
        let Latency { took, is_slow, .. } = *self.latency.get_or_insert_with(|| {
            let now = Instant::now();
            let took = now.duration_since(began);
            Latency { began, took, is_slow: stats.is_slow(&*shared.node, now, took) }
        });
        calls.ran(client.id, took);
        // Commands that the frontend handles are not logged, because some carry passwords.
        let is_logged = command.spec.effect != Effect::None || matches!(command.run, Handler::Exec | Handler::Publish);
        if is_logged && is_slow {
            stats.note_slow(client, self.settings.database, &words_of(&in_flight.frame), took);
        }
    }

    /// Every error reply passes here, whether the frontend, a script or another node has denied the command.
    #[cold]
    fn count_error(&self, in_flight: &InFlightRequest, text: &str) {
        self.session.shared.stats.error(text);
        if matches!(error_code(text), Some("NOPERM" | "NOAUTH")) {
            let name = in_flight.command.map_or("an unknown command", |command| command.spec.name);
            self.session.client.caller().audit_denial(self.settings.database, name, text);
        }
    }
}

fn error_text(reply: &Reply) -> Option<&str> {
    if let Reply::Error(text) = reply { Some(text) } else { None }
}
