//! The SLOWLOG, LATENCY and MONITOR commands. A command is timed from its start in this frontend until its reply, so
//! the time includes Raft replication.

use std::collections::BTreeSet;

use bytes::Bytes;
use kv_resp::Reply;
use kv_values::args::{Args, integer};

use super::Handler::Now;
use super::describe::named;
use super::{all, commands, help};
use crate::client::reads_all;
use crate::failure::{Failure, Result, error};
use crate::monitors::may_monitor;
use crate::node::Caller;
use crate::session::Session;
use crate::stats::{SlowLogEntry, omitted_arguments};

commands! { "server":
    "monitor" 1 Observer => Now(monitor),
        "", "Streams the commands that this node receives, for the databases that the user may read completely.";
    "slowlog|get" -2 Observer => Now(slow), "[count]", "Returns the most recent slow commands on this node.";
    "slowlog|len" 2 Observer => Now(|session, _| Ok(session.shared.stats.delays.lock().slow.len().into())),
        "", "Counts the entries in this node's slow log.";
    "slowlog|reset" 2 Operator => Now(forget_slow), "", "Empties this node's slow log.";
    "slowlog|help" 2 User => Now(help), "", "Lists the subcommands of SLOWLOG.";
    "latency|latest" 2 Observer => Now(latest), "", "Returns the latest and the highest latency of slow commands.";
    "latency|history" 3 Observer => Now(history),
        "event", "Returns the highest latency of each second that had a slow command.";
    "latency|reset" -2 Operator => Now(forget_delays), "[event [event ...]]", "Clears the latency history.";
    "latency|histogram" -2 Observer => Now(histograms),
        "[command [command ...]]", "Returns a latency histogram for each command.";
    "latency|help" 2 User => Now(help), "", "Lists the subcommands of LATENCY.";
}

/// The only latency event that is recorded.
const EVENT: &str = "command";

fn monitor(Session { shared, client }: &Session, _: Args<'_>) -> Result<Reply> {
    if !may_monitor(&*client.caller(), client.settings().database) {
        return Err(error("NOPERM MONITOR shows values, so it needs the read permission for the whole database"));
    }
    shared.monitors.add(client);
    Err(Failure::Silent)
}

fn slow(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let count = args.take().map_or(Some(10), |count| integer(count)).filter(|count| *count >= -1);
    let count = count.ok_or(error("ERR count should be greater than or equal to -1"))?;
    args.end()?;
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    let latest: Vec<_> = session.shared.stats.delays.lock().slow.iter().take(count).cloned().collect();
    let caller = session.client.caller();
    let shown = latest.iter().filter(|entry| may_see_arguments(entry, &*caller));
    for database in shown.map(|entry| entry.database).collect::<BTreeSet<_>>() {
        caller.audit_read(database, "slowlog|get");
    }
    Ok(Reply::array(latest.into_iter().map(|entry| {
        let words = Reply::array(visible_words(&entry, &*caller));
        let SlowLogEntry { id, at, took, address, name, .. } = entry;
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        Reply::Array(vec![id.into(), at.into(), micros.into(), words, address.into(), name.into()])
    })))
}

/// Arguments are keys and values, so only a reader of the whole keyspace sees them. Exporters need just the rest.
fn may_see_arguments(entry: &SlowLogEntry, caller: &dyn Caller) -> bool {
    reads_all(caller, entry.database) && caller.keyspace_id(entry.database) == entry.keyspace_id
}

fn visible_words(entry: &SlowLogEntry, caller: &dyn Caller) -> Vec<Bytes> {
    if may_see_arguments(entry, caller) {
        return entry.words.clone();
    }
    let omitted = (entry.arguments > 0).then(|| omitted_arguments(entry.arguments));
    entry.words.first().cloned().into_iter().chain(omitted).collect()
}

fn forget_slow(session: &Session, _: Args<'_>) -> Result<Reply> {
    session.shared.stats.delays.lock().slow.clear();
    Ok(Reply::OK)
}

fn latest(session: &Session, _: Args<'_>) -> Result<Reply> {
    let delays = session.shared.stats.delays.lock();
    let reported =
        |&(at, ms): &(u64, u64)| Reply::Array(vec![EVENT.into(), at.into(), ms.into(), delays.worst_ms.into()]);
    Ok(Reply::array(delays.seconds.back().map(reported)))
}

fn history(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let is_known = args.keyword(EVENT);
    let delays = session.shared.stats.delays.lock();
    Ok(Reply::array(delays.seconds.iter().filter(|_| is_known).map(|&(at, ms)| Reply::array([at, ms]))))
}

fn forget_delays(session: &Session, args: Args<'_>) -> Result<Reply> {
    let mut delays = session.shared.stats.delays.lock();
    let forgets = (args.is_empty() || args.rest().iter().any(|event| event == EVENT)) && !delays.seconds.is_empty();
    if forgets {
        (delays.seconds, delays.worst_ms) = Default::default();
    }
    Ok(forgets.into())
}

fn histograms(session: &Session, args: Args<'_>) -> Result<Reply> {
    let asked = named(args.rest());
    let reported = session.shared.stats.called().filter_map(|(number, calls)| {
        let name = all().get(number)?.spec.name;
        let is_asked = args.is_empty() || asked.contains(name) || asked.contains(name.split('|').next()?);
        let buckets = calls.latencies.by_powers_of_two();
        let &(_, timed) = buckets.last()?;
        let buckets = buckets.into_iter().map(|(micros, count)| (micros.into(), count.into()));
        let figures = [("calls", timed.into()), ("histogram_usec", Reply::Map(buckets.collect()))];
        is_asked.then(|| (name, Reply::record(figures)))
    });
    Ok(Reply::record(reported))
}
