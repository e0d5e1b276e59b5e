//! Adds completed Redis jobs to the query statistics, on the node that the client contacted.
//!
//! Invariants: keys come from the client's commands, never from the rows that store their values.
//!
//! Not here: other requests (`requests::observations`); the totals (`observe::activity::queries`).

use std::slice;

use bytes::Bytes;
use kv_node_state::observe::activity::observation::{LARGE_VALUE_BYTES, Observation};
use kv_node_state::observe::activity::queries::describe_client;
use kv_node_state::observe::activity::series::HEAT_ONE_IN;
use kv_proto::ids::KeyspaceId;
use kv_proto::keys::{self, Layout};
use kv_proto::pb::redis::v1::{Command, Job};
use kv_resp::Reply;
use kv_values::commands::find;
use kv_values::round::{JobResponse, may_write};
use kv_values::rows::keyspace;
use rand::seq::IndexedRandom as _;

use super::Submitter;

/// EXEC does not say which watched key changed, so a conflict counts for each of the first few.
const WATCHED_KEYS_MAX: usize = 4;

/// Describes the address or connection of a job's client.
type Origin<'o> = &'o dyn Fn() -> Option<String>;

impl Submitter {
    /// Records a job if it is noteworthy or sampled.
    #[inline]
    pub(in crate::redis) fn record_query(&self, database: u32, job: &Job, response: &JobResponse, origin: Origin<'_>) {
        // The frontend repeats a blocked command, which must count only once.
        let is_sampled = response.wait.is_none() && rand::random_ratio(1, HEAT_ONE_IN);
        if is_sampled || !is_ordinary(job, response) {
            self.record_observations(database, job, response, is_sampled, origin);
        }
    }

    fn record_observations(
        &self,
        database: u32,
        job: &Job,
        response: &JobResponse,
        is_sampled: bool,
        origin: Origin<'_>,
    ) {
        let mut observed = observe(job, response);
        let batch = if is_batch(job) { keys_of(job) } else { Vec::new() };
        let crossing = Observation::cross_shard(&batch, !job.watched.is_empty());
        if !is_sampled && observed.is_empty() && crossing.is_none() {
            return;
        }
        let view = self.shared().view.load();
        let Some(id) = view.keyspace(&keyspace(database)).map(|found| KeyspaceId(found.keyspace_id)) else { return };
        let mut shards =
            batch.iter().map(|key| view.shard_of_key(&keys::encode(id, Layout::Hash, key)).map(|shard| shard.id()));
        let first = shards.next().flatten();
        observed.extend(crossing.filter(|_| shards.any(|shard| shard != first) && may_write(job)));
        if is_sampled && let Some(key) = keys_of(job).choose(&mut rand::rng()).copied() {
            observed.push(Observation::sample(key, may_write(job)));
        }
        let user = job.rights.as_ref().map(|rights| rights.user.as_str());
        let mut queries = self.shared().activity.queries.lock();
        if is_sampled {
            queries.count_sample(id);
        }
        for seen in &observed {
            queries.record(id, seen, &|| describe_client(user, origin()));
        }
    }
}

/// Returns whether a job is certain to yield no observation.
fn is_ordinary(job: &Job, response: &JobResponse) -> bool {
    response.scans.is_empty() && job.watched.is_empty() && !is_batch(job) && !has_large_value(job, response)
}

fn has_large_value(job: &Job, response: &JobResponse) -> bool {
    let mut words = job.commands.iter().flat_map(|command| &command.words);
    words.any(|word| word.len() >= LARGE_VALUE_BYTES) || response.reply.bytes() >= LARGE_VALUE_BYTES
}

/// Returns a job's scans, conflicts and largest value.
fn observe<'j>(job: &'j Job, response: &'j JobResponse) -> Vec<Observation<'j>> {
    let scans = response.scans.iter();
    let mut observed: Vec<_> =
        scans.map(|scan| Observation::scan(&scan.key, &scan.pattern, scan.examined, scan.returned)).collect();
    if matches!(response.reply, Reply::NullArray) {
        observed.extend(job.watched.iter().take(WATCHED_KEYS_MAX).map(|watched| Observation::conflict(&watched.key)));
    }
    if has_large_value(job, response) {
        let replies = if job.is_transaction { elements(&response.reply) } else { slice::from_ref(&response.reply) };
        let sizes = job.commands.iter().zip(replies).flat_map(|(command, reply)| value_sizes(command, reply));
        observed.extend(Observation::large_value(sizes));
    }
    observed
}

/// Returns the size of the value that a command sent or received for each of its keys.
fn value_sizes<'j>(command: &'j Command, reply: &Reply) -> Vec<(&'j [u8], usize)> {
    let keys = command_keys(command);
    let arguments = command.words.iter().skip(2).map(Bytes::len);
    if is_named(command, "mget") {
        keys.zip(elements(reply).iter().map(Reply::bytes)).collect()
    } else if is_named(command, "mset") || is_named(command, "msetnx") {
        keys.zip(arguments.step_by(2)).collect()
    } else {
        keys.zip(arguments.chain([reply.bytes()]).max()).collect()
    }
}

fn elements(reply: &Reply) -> &[Reply] {
    if let Reply::Array(elements) = reply { elements } else { &[] }
}

fn is_named(command: &Command, name: &str) -> bool {
    command.words.first().is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()))
}

/// Returns whether the client combined several operations, in a transaction or with MSET.
fn is_batch(job: &Job) -> bool {
    job.commands.len() > 1 || job.commands.iter().any(|command| is_named(command, "mset"))
}

fn keys_of(job: &Job) -> Vec<&[u8]> {
    job.commands.iter().flat_map(command_keys).collect()
}

fn command_keys(command: &Command) -> impl Iterator<Item = &[u8]> {
    let keys = find(&command.words).map(|spec| spec.keys.of(&command.words));
    keys.unwrap_or_default().into_iter().map(|key| &key[..])
}
