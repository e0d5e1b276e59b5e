//! Emulates Redis Cluster on the cluster port: the CLUSTER commands, and per-node versions of KEYS, SCAN and DBSIZE.
//!
//! Every node is reported as a primary without replicas. A Redis node cannot lead some slots and follow others, and
//! clients skip replicas when they send a command to all primaries. The exception is CLUSTER SLOTS, which lists nodes
//! that lead no slots as replicas.
//!
//! Not here: which slots a node must cover after leaders have moved (`relay::slot_maps`).

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::slot::{SLOTS, Slot};
use kv_resp::Reply;
use kv_values::args::Args;
use tokio::time::timeout;

use super::Handler::Now;
use super::bulk_delete::succeeded;
use super::{commands, help, later};
use crate::client::Port;
use crate::failure::{Result, UNANSWERED, error, refusal};
use crate::relay::slot_maps::{Primary, Slots, union};
use crate::session::{Session, job};
use crate::sizes::{number, page};

commands! { "cluster":
    "cluster|info" 2 User => later!(info),
        "", "Reports whether all hash slots are available, and how many nodes serve them.";
    "cluster|slots" 2 User => later!(slots), "", "Lists the hash slot ranges with the leader of each.";
    "cluster|shards" 2 User => later!(shards), "", "Lists the nodes with the hash slots that each one leads.";
    "cluster|nodes" 2 User => later!(nodes), "", "Lists the nodes and their hash slots as text, one node per line.";
    "cluster|myid" 2 User => Now(own_id), "", "Returns this node's ID.";
    "cluster|keyslot" 3 User => Now(key_slot), "key", "Computes the hash slot of a key.";
    "cluster|countkeysinslot" 3 User => later!(count_in_slot), "slot", "Counts the keys of a hash slot.";
    "cluster|getkeysinslot" 4 User => later!(keys_in_slot), "slot count", "Lists keys of a hash slot.";
    "cluster|help" 2 User => Now(|session, args| enabled(session).and_then(|()| help(session, args))),
        "", "Lists the subcommands of CLUSTER.";
    "readonly" 1 User => Now(read_anywhere),
        "", "Lets this connection read any hash slot on this node without a MOVED redirect.";
    "readwrite" 1 User => Now(read_anywhere), "", "Cancels READONLY for this connection.";
    "asking" 1 User => Now(|_, _| Ok(Reply::OK)), "", "Has no effect: nodes never send an ASK redirect.";
}

/// How long CLUSTER INFO waits for the slot map.
const SLOT_MAP_TIMEOUT: Duration = Duration::from_secs(3);
/// A node's share of DBSIZE is exact up to this size of the database, and an estimate above it.
const COUNTED_MAX: u64 = 100_000;
/// How long KEYS covers a slot that has moved away. It is shorter than for SCAN, whose callers expect duplicates.
const KEYS_MAP_AGE_MAX: Duration = Duration::from_secs(3600);
/// How long DBSIZE counts a slot that has moved away. Meanwhile the sum of all nodes is too high.
const COUNT_MAP_AGE_MAX: Duration = Duration::from_secs(60);
/// The page size of the scans that count or list keys.
const PAGE_KEYS: usize = 1024;
/// The memory limit for the reply of CLUSTER GETKEYSINSLOT.
const LISTED_BYTES_MAX: usize = 64 << 20;

fn enabled(session: &Session) -> Result<()> {
    (session.client.port == Port::Cluster).then_some(()).ok_or(error("ERR This instance has cluster support disabled"))
}

pub(super) fn id(node: u64) -> String {
    format!("{node:040x}")
}

/// Returns the current slot map.
async fn primaries(session: &Session) -> Result<Vec<Primary>> {
    enabled(session)?;
    let shared = &session.shared;
    shared.relay.learn().await;
    let own =
        Some(shared.relay.own_address()).filter(|own| !own.is_empty()).unwrap_or(session.client.local.to_string());
    Ok(shared.slot_maps.assign(own, shared.node.slots().await.map_err(|failed| refusal(&failed))?))
}

/// Returns the current slot map, and records that the client relies on it.
async fn recorded_primaries(session: &Session) -> Result<Vec<Primary>> {
    primaries(session).await.inspect(|map| session.shared.slot_maps.record(map))
}

fn own_slots(map: Vec<Primary>) -> Slots {
    map.into_iter().filter(|one| one.is_own).flat_map(|one| one.slots).collect()
}

async fn info(session: &Session, _: Args<'_>) -> Result<Reply> {
    enabled(session)?;
    let all = timeout(SLOT_MAP_TIMEOUT, primaries(session)).await.ok().and_then(Result::ok).unwrap_or_default();
    let assigned: usize = all.iter().flat_map(|one| &one.slots).map(ExactSizeIterator::len).sum();
    let node = &session.shared.node;
    let heard = [node.reachable_nodes(), vec![node.node_info().node]].concat();
    let lacks_majority = |nodes: &[u64]| 2 * nodes.iter().filter(|node| heard.contains(node)).count() <= nodes.len();
    let shards = if assigned == 0 { Vec::new() } else { node.slots().await? };
    let failed: usize = shards.iter().filter(|shard| lacks_majority(&shard.nodes)).map(|shard| shard.slots.len()).sum();
    let ok = assigned.saturating_sub(failed);
    let state = if ok == usize::from(SLOTS) { "ok" } else { "fail" };
    let known = all.len().max(1);
    let size = all.iter().filter(|one| !one.slots.is_empty()).count();
    Ok(Reply::Text(format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{assigned}\r\ncluster_slots_ok:{ok}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:{failed}\r\ncluster_known_nodes:{known}\r\ncluster_size:{size}\r\n\
         cluster_current_epoch:0\r\ncluster_my_epoch:0\r\n"
    )))
}

fn ends(slots: &RangeInclusive<u16>) -> [Reply; 2] {
    [slots.start(), slots.end()].map(|slot| Reply::Integer((*slot).into()))
}

async fn slots(session: &Session, _: Args<'_>) -> Result<Reply> {
    let all = recorded_primaries(session).await?;
    let mut ranges: Vec<_> = all.iter().flat_map(|one| one.slots.iter().map(move |slots| (slots, one))).collect();
    ranges.sort_by_key(|(slots, _)| slots.start());
    let node = |one: &Primary| {
        Reply::Array(vec![one.host.clone().into(), one.port.into(), id(one.node).into(), Reply::Map(Vec::new())])
    };
    // Clients forget unlisted nodes, even their seed nodes. Without the idle nodes, they could not refresh the slot map
    // if the leaders died.
    let idle = || all.iter().filter(|one| one.slots.is_empty()).map(node);
    Ok(Reply::array(
        ranges.into_iter().map(|(slots, one)| Reply::array(ends(slots).into_iter().chain([node(one)]).chain(idle()))),
    ))
}

async fn shards(session: &Session, _: Args<'_>) -> Result<Reply> {
    Ok(Reply::array(recorded_primaries(session).await?.into_iter().map(|one| {
        let node = Reply::record([
            ("id", id(one.node).into()),
            ("port", one.port.into()),
            ("ip", one.host.clone().into()),
            ("endpoint", one.host.into()),
            ("role", "master".into()),
            ("replication-offset", Reply::Integer(0)),
            ("health", "online".into()),
        ]);
        Reply::record([("slots", Reply::array(one.slots.iter().flat_map(ends))), ("nodes", Reply::array([node]))])
    })))
}

async fn nodes(session: &Session, _: Args<'_>) -> Result<Reply> {
    let line = |Primary { node, is_own, host, port, slots }| {
        let range = |slots: &RangeInclusive<u16>| match (slots.start(), slots.end()) {
            (first, last) if first == last => format!(" {first}"),
            (first, last) => format!(" {first}-{last}"),
        };
        let flags = if is_own { "myself,master" } else { "master" };
        let slots = slots.iter().map(range).collect::<String>();
        format!("{} {host}:{port}@0 {flags} - 0 0 {node} connected{slots}\n", id(node))
    };
    Ok(Reply::Text(recorded_primaries(session).await?.into_iter().map(line).collect()))
}

fn own_id(session: &Session, _: Args<'_>) -> Result<Reply> {
    enabled(session).map(|()| id(session.shared.node.node_info().node).into())
}

fn key_slot(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    enabled(session)?;
    Ok(Reply::Integer(Slot::of(args.take()?).get().into()))
}

fn read_anywhere(session: &Session, args: Args<'_>) -> Result<Reply> {
    session.client.state.lock().settings.reads_anywhere = args.name() == "readonly";
    Ok(Reply::OK)
}

fn parse_cursor(text: &[u8]) -> Option<u64> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// The low 14 bits of a SCAN cursor are its slot, and a slot's number is the cursor of its start.
fn slot_of_cursor(cursor: u64) -> u16 {
    (cursor % u64::from(SLOTS)) as u16
}

/// Scans some of the slots of database 0.
struct SlotScanner<'s> {
    session: &'s Session,
    slots: Slots,
    /// Whether to ignore the caller's permissions and quotas, for a result that all users share.
    is_unrestricted: bool,
}

impl<'s> SlotScanner<'s> {
    /// Creates a scanner of the slots that this node leads, or that a slot map has assigned to it within `age_max`.
    async fn recent(session: &'s Session, age_max: Duration) -> Result<Self> {
        // A client without a map, which asks every node, relies on this node's map for the slots that it omits.
        recorded_primaries(session).await?;
        Ok(Self { session, slots: session.shared.slot_maps.recent_slots(age_max).await, is_unrestricted: false })
    }

    /// Creates the scanner for a page of SCAN. It always finishes the cursor's slot, however old the scan is.
    async fn at(session: &'s Session, cursor: &[u8]) -> Result<Self> {
        let mut slots = own_slots(recorded_primaries(session).await?);
        let begun = parse_cursor(cursor).filter(|cursor| *cursor != 0).map(slot_of_cursor);
        slots.extend(session.shared.slot_maps.scanned_slots(begun.is_none()).await);
        slots.extend(begun.map(|slot| slot..=slot));
        Ok(Self { session, slots: union(slots), is_unrestricted: false })
    }

    /// Creates a scanner of one slot. Returns `None` if there is no such slot.
    fn single(session: &'s Session, slot: i64) -> Option<Self> {
        let slot = u16::try_from(slot).ok().filter(|slot| *slot < SLOTS)?;
        Some(Self { session, slots: vec![RangeInclusive::new(slot, slot)], is_unrestricted: false })
    }

    /// Returns the first of the scanner's slots at or after `slot`.
    fn from(&self, slot: u16) -> Option<u16> {
        self.slots.get(self.slots.partition_point(|slots| *slots.end() < slot)).map(|slots| slot.max(*slots.start()))
    }

    fn holds(&self, key: &[u8]) -> bool {
        let slot = Slot::of(key).get();
        self.from(slot) == Some(slot)
    }

    /// Moves a SCAN cursor past other slots.
    fn onward(&self, cursor: &[u8]) -> Option<u64> {
        let cursor = parse_cursor(cursor)?;
        let slot = slot_of_cursor(cursor);
        self.from(slot).map(|next| if next == slot { cursor } else { next.into() })
    }

    async fn ask(&self, words: Vec<Bytes>) -> Result<Reply> {
        let job = if self.is_unrestricted { job(words) } else { self.session.admit(0, job(words)).await? };
        succeeded(self.session.evaluate(0, job).await?.reply)
    }

    /// Scans one page, and returns the next cursor and the keys.
    async fn page(&self, cursor: &Bytes, options: &[Bytes]) -> Result<(u64, Vec<Bytes>)> {
        let cursor = self.onward(cursor).map_or(cursor.clone(), |cursor| cursor.to_string().into());
        let words = [&["SCAN".into(), cursor], options].concat();
        let (next, mut keys) = page(self.ask(words).await?).ok_or(UNANSWERED)?;
        keys.retain(|key| self.holds(key));
        Ok((self.onward(&next).filter(|_| next != "0").unwrap_or(0), keys))
    }

    /// Passes each page to `visit`, for as long as that returns true.
    async fn visit_pages(&self, mut visit: impl FnMut(Vec<Bytes>) -> bool + Send) -> Result<()> {
        let options = ["COUNT".into(), PAGE_KEYS.to_string().into()];
        let mut cursor = 0;
        loop {
            let (next, keys) = self.page(&cursor.to_string().into(), &options).await?;
            if !visit(keys) || next == 0 {
                return Ok(());
            }
            cursor = next;
        }
    }

    async fn count_exactly(&self) -> Result<u64> {
        let mut count = 0;
        let add = |keys: Vec<Bytes>| {
            count += keys.len() as u64;
            true
        };
        self.visit_pages(add).await?;
        Ok(count)
    }

    /// Counts the keys. A large database is apportioned by slots, so that the shares of all nodes add up to its size.
    async fn count(&self) -> Result<u64> {
        let all = number(Some(self.ask(vec!["DBSIZE".into()]).await?)).unwrap_or(0);
        if all <= COUNTED_MAX {
            return self.count_exactly().await;
        }
        let before = |slot: u16| all.saturating_mul(slot.into()) / u64::from(SLOTS);
        Ok(self.slots.iter().map(|slots| before(slots.end() + 1) - before(*slots.start())).sum())
    }
}

pub(super) async fn scan(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let cursor = args.take()?;
    let (next, keys) = SlotScanner::at(session, cursor).await?.page(cursor, args.rest()).await?;
    Ok(Reply::Array(vec![next.to_string().into(), Reply::array(keys)]))
}

pub(super) async fn keys(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    let own = SlotScanner::recent(session, KEYS_MAP_AGE_MAX).await?;
    let mut reply = own.ask(vec!["KEYS".into(), args.take()?.clone()]).await?;
    if let Reply::Array(keys) = &mut reply {
        keys.retain(|key| matches!(key, Reply::Bulk(key) if own.holds(key)));
    }
    Ok(reply)
}

pub(super) async fn count(session: &Session, _: Args<'_>) -> Result<Reply> {
    Ok(SlotScanner::recent(session, COUNT_MAP_AGE_MAX).await?.count().await?.into())
}

/// Counts the keys of the slots that this node leads, including those that the session's user may not read.
pub(super) async fn count_unrestricted(session: Session) -> Option<u64> {
    let slots = own_slots(primaries(&session).await.ok()?);
    SlotScanner { session: &session, slots, is_unrestricted: true }.count().await.ok()
}

async fn count_in_slot(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    enabled(session)?;
    let scanner = SlotScanner::single(session, args.integer()?).ok_or(error("ERR Invalid slot"))?;
    Ok(scanner.count_exactly().await?.into())
}

async fn keys_in_slot(session: &Session, mut args: Args<'_>) -> Result<Reply> {
    enabled(session)?;
    let scanner = SlotScanner::single(session, args.integer()?);
    let count = usize::try_from(args.integer()?).ok();
    let (scanner, count) = scanner.zip(count).ok_or(error("ERR Invalid slot or number of keys"))?;
    let mut found = Vec::new();
    let mut bytes = 0;
    let add = |mut keys: Vec<Bytes>| {
        keys.truncate(count - found.len());
        bytes += keys.iter().map(|key| key.len() + size_of::<Reply>()).sum::<usize>();
        found.append(&mut keys);
        found.len() < count && bytes <= LISTED_BYTES_MAX
    };
    scanner.visit_pages(add).await?;
    if bytes > LISTED_BYTES_MAX {
        return Err(error("ERR the reply exceeds the limit of 64 MiB: ask for fewer keys, or use SCAN"));
    }
    Ok(Reply::array(found))
}
