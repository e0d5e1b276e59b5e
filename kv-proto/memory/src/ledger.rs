//! Decides which charges fit and which waiter is next. No I/O and no clock.
//!
//! The limit of an owner is a multiple of the memory that is still free, like the dynamic thresholds with which a
//! network switch shares its buffer. Of 40 MiB, a first tenant gets 30. A second one then gets 7.5, and more as the
//! first releases memory.
//!
//! Invariants: the waiters of a client are served in order, and the clients of a tenant in rotation; a waiter delays no
//! other tenant, no client that needs little, and no other client if only its own client is at its limit.

use std::collections::{BTreeMap, VecDeque};
use std::task::Waker;

use slab::Slab;

use crate::class::{Class, Owner};

/// A tenant may hold this multiple of the free memory. A client may hold as much as is free, except for watches.
const TENANT_FACTOR: usize = 3;

/// A client is modest if it holds at most 1/N of the free memory.
const MODEST_DIVISOR: usize = 4;

/// Replaces [`TENANT_FACTOR`] for a modest client, so that the large responses of its tenant leave room for it.
const MODEST_TENANT_FACTOR: usize = 7;

/// A tenant's first read or response may borrow 1/N more than the shared memory. The limits apply to each class, so
/// one tenant that is busy in many classes leaves almost nothing.
const NEWCOMER_DIVISOR: usize = 5;

/// A client that holds no more than this neither queues nor counts against the limit of its tenant.
pub(crate) const SMALL_BYTES: usize = 16 << 10;

/// Identifies a charge in the ledger.
pub(crate) type EntryId = usize;

#[derive(Debug)]
struct Entry {
    class: Class,
    owner: Owner,
    bytes: usize,
    /// The part of `bytes` that counts against the limits. The rest is overdrawn.
    covered: usize,
    wait: Option<Wait>,
}

#[derive(Debug)]
struct Wait {
    bytes: usize,
    waker: Waker,
}

/// The limit that a charge would exceed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Limit {
    /// That of the class or the tenant.
    Tenant,
    Client,
}

/// The waiters of one tenant, with a queue for each client.
#[derive(Debug, Default)]
struct Waiters {
    clients: VecDeque<(u32, VecDeque<EntryId>)>,
    /// Whether the next waiter is at [`Limit::Tenant`], so that a new charge would overtake it.
    is_blocked: bool,
}

#[derive(Debug, Default)]
struct ClassState {
    guaranteed: usize,
    bytes: usize,
    covered: usize,
    overdraft: Option<EntryId>,
    /// The tenant at which the rotation of the overdraft continues.
    next_tenant: u32,
    tenants: BTreeMap<u32, usize>,
    clients: BTreeMap<u32, usize>,
    waiters: BTreeMap<u32, Waiters>,
}

/// The charges and waiters of an account.
#[derive(Debug)]
pub(crate) struct Ledger {
    shared: usize,
    classes: [ClassState; Class::ALL.len()],
    entries: Slab<Entry>,
    waiting: usize,
}

#[expect(clippy::indexing_slicing, reason = "each class has a state, and each id an entry until it is closed")]
impl Ledger {
    pub(crate) fn new(shared: usize, guaranteed: impl Fn(Class) -> usize) -> Self {
        let classes = Class::ALL.map(|class| ClassState { guaranteed: guaranteed(class), ..ClassState::default() });
        Self { shared, classes, entries: Slab::new(), waiting: 0 }
    }

    pub(crate) fn used(&self, class: Class) -> usize {
        self.classes[class as usize].bytes
    }

    pub(crate) fn waiting(&self) -> usize {
        self.waiting
    }

    pub(crate) fn has_waiters(&self, class: Class) -> bool {
        !self.classes[class as usize].waiters.is_empty()
    }

    pub(crate) fn overdrawn_by(&self, class: Class, client: u32) -> usize {
        let holder = self.classes[class as usize].overdraft.map(|id| &self.entries[id]);
        holder.filter(|holder| holder.owner.client == client).map_or(0, |holder| holder.bytes)
    }

    pub(crate) fn bytes(&self, id: EntryId) -> usize {
        self.entries[id].bytes
    }

    pub(crate) fn is_waiting(&self, id: EntryId) -> bool {
        self.entries[id].wait.is_some()
    }

    pub(crate) fn is_overdrawn(&self, id: EntryId) -> bool {
        self.classes[self.entries[id].class as usize].overdraft == Some(id)
    }

    pub(crate) fn open(&mut self, class: Class, owner: Owner) -> EntryId {
        self.entries.insert(Entry { class, owner, bytes: 0, covered: 0, wait: None })
    }

    pub(crate) fn close(&mut self, id: EntryId) {
        self.force(id, 0);
        self.entries.remove(id);
    }

    /// Sets the size of a charge whatever the limits, and ends its wait.
    pub(crate) fn force(&mut self, id: EntryId, bytes: usize) {
        self.stop_waiting(id);
        self.set(id, bytes, if self.is_overdrawn(id) { bytes.min(self.entries[id].covered) } else { bytes });
        self.serve_waiters();
    }

    /// Resizes a charge if it fits without overtaking a waiter, or else with the overdraft. A charge can always shrink,
    /// and keeps an overdraft that it still needs.
    pub(crate) fn try_resize(&mut self, id: EntryId, bytes: usize, may_overdraw: bool) -> bool {
        let Entry { class, covered, bytes: before, ref wait, .. } = self.entries[id];
        let frees = bytes < before || wait.is_some() || self.is_overdrawn(id);
        let overdraft = self.classes[class as usize].overdraft;
        if bytes <= covered || (self.exceeded_limit(id, bytes).is_none() && !self.would_overtake(id, bytes)) {
            self.set(id, bytes, bytes);
        } else if overdraft == Some(id) || (may_overdraw && overdraft.is_none() && self.needs_overdraft(id)) {
            self.set(id, bytes, covered);
        } else {
            return false;
        }
        if frees {
            self.stop_waiting(id);
            self.serve_waiters();
        }
        true
    }

    /// Queues a charge for which [`Self::try_resize`] has failed, or updates its wait.
    pub(crate) fn wait(&mut self, id: EntryId, bytes: usize, waker: &Waker) {
        let entry = &mut self.entries[id];
        if let Some(wait) = &mut entry.wait {
            wait.waker.clone_from(waker);
            if std::mem::replace(&mut wait.bytes, bytes) != bytes {
                self.serve_waiters();
            }
            return;
        }
        self.waiting += 1;
        entry.wait = Some(Wait { bytes, waker: waker.clone() });
        let clients = &mut self.classes[entry.class as usize].waiters.entry(entry.owner.tenant).or_default().clients;
        match clients.iter_mut().find(|(client, _)| *client == entry.owner.client) {
            // The client's other waiters may need the memory that this charge holds.
            Some((_, queue)) if entry.bytes > 0 => queue.push_front(id),
            Some((_, queue)) => queue.push_back(id),
            None => clients.push_back((entry.owner.client, [id].into())),
        }
        self.serve_waiters();
    }

    fn borrowed(&self) -> usize {
        self.classes.iter().map(|state| state.covered.saturating_sub(state.guaranteed)).sum()
    }

    /// Returns whether this is the only charge of its tenant beside those of others, and fits the margin for newcomers.
    fn fits_as_newcomer(&self, id: EntryId, bytes: usize) -> bool {
        let Entry { class, owner, covered, .. } = self.entries[id];
        let margin = self.shared / NEWCOMER_DIVISOR;
        matches!(class, Class::Reads | Class::Responses | Class::HttpResponses)
            && bytes <= margin
            && self.held_beside(id).0 == Some(0)
            && self.classes[class as usize].tenants.keys().any(|tenant| *tenant != owner.tenant)
            && self.borrowed() + bytes <= self.shared + margin + covered
    }

    /// Returns the memory that a class can still get.
    fn free(&self, class: Class) -> usize {
        let state = &self.classes[class as usize];
        let shared = if class == Class::Anonymous { 0 } else { self.shared.saturating_sub(self.borrowed()) };
        state.guaranteed.saturating_sub(state.covered) + shared
    }

    /// Returns what the tenant and the client of a charge hold in their other charges of its class.
    fn held_beside(&self, id: EntryId) -> (Option<usize>, Option<usize>) {
        let Entry { class, owner, covered, .. } = self.entries[id];
        let state = &self.classes[class as usize];
        let beside = |held: &BTreeMap<u32, usize>, key| (key != 0).then(|| held.get(&key).unwrap_or(&0) - covered);
        (beside(&state.tenants, owner.tenant), beside(&state.clients, owner.client))
    }

    fn is_small(&self, id: EntryId, bytes: usize) -> bool {
        bytes <= SMALL_BYTES && self.held_beside(id).1.is_some_and(|held| held + bytes <= SMALL_BYTES)
    }

    fn is_modest(&self, id: EntryId, bytes: usize) -> bool {
        let entry = &self.entries[id];
        let left = (self.free(entry.class) + entry.covered).saturating_sub(bytes);
        self.held_beside(id).1.is_some_and(|held| held + bytes <= left / MODEST_DIVISOR)
    }

    fn exceeded_limit(&self, id: EntryId, bytes: usize) -> Option<Limit> {
        self.exceeded_share(id, bytes).filter(|_| !self.fits_as_newcomer(id, bytes))
    }

    fn exceeded_share(&self, id: EntryId, bytes: usize) -> Option<Limit> {
        let entry = &self.entries[id];
        let Some(left) = (self.free(entry.class) + entry.covered).checked_sub(bytes) else {
            return Some(Limit::Tenant);
        };
        let (tenant, client) = self.held_beside(id);
        // A program opens all its watches on one connection, and a watch that does not fit cannot wait.
        let client_factor = if entry.class == Class::Watches { TENANT_FACTOR } else { 1 };
        if self.is_small(id, bytes) {
            None
        } else if client.is_some_and(|held| held > 0 && held + bytes > left * client_factor) {
            Some(Limit::Client)
        } else {
            let exceeds = |factor| tenant.is_some_and(|held| held + bytes > left.saturating_mul(factor));
            let is_exempt = || !exceeds(MODEST_TENANT_FACTOR) && self.is_modest(id, bytes);
            (exceeds(TENANT_FACTOR) && !is_exempt()).then_some(Limit::Tenant)
        }
    }

    fn would_overtake(&self, id: EntryId, bytes: usize) -> bool {
        let Entry { class, owner, .. } = self.entries[id];
        let Some(waiters) = self.classes[class as usize].waiters.get(&owner.tenant) else { return false };
        ((waiters.is_blocked && !self.is_modest(id, bytes))
            || waiters.clients.iter().any(|(client, _)| *client == owner.client))
            && !self.is_small(id, bytes)
    }

    /// A new charge can instead wait for its client to release other charges. A client that has stopped reading thus
    /// does not take the overdraft too.
    fn needs_overdraft(&self, id: EntryId) -> bool {
        self.entries[id].bytes > 0 || self.held_beside(id).1.is_none_or(|held| held == 0)
    }

    fn set(&mut self, id: EntryId, bytes: usize, covered: usize) {
        let entry = &mut self.entries[id];
        let state = &mut self.classes[entry.class as usize];
        state.bytes = state.bytes - entry.bytes + bytes;
        state.covered = state.covered - entry.covered + covered;
        for (held, key) in [(&mut state.tenants, entry.owner.tenant), (&mut state.clients, entry.owner.client)] {
            match held.get(&key).unwrap_or(&0) + covered {
                _ if key == 0 => {}
                total if total == entry.covered => _ = held.remove(&key),
                total => _ = held.insert(key, total - entry.covered),
            }
        }
        state.overdraft = if bytes > covered { Some(id) } else { state.overdraft.filter(|holder| *holder != id) };
        if bytes > covered {
            state.next_tenant = entry.owner.tenant.wrapping_add(1);
        }
        entry.bytes = bytes;
        entry.covered = covered;
    }

    /// Removes a charge from its queue, and sends its client to the end of the rotation.
    fn stop_waiting(&mut self, id: EntryId) -> Option<Wait> {
        let entry = &mut self.entries[id];
        let wait = entry.wait.take()?;
        self.waiting -= 1;
        let tenants = &mut self.classes[entry.class as usize].waiters;
        let clients = &mut tenants.get_mut(&entry.owner.tenant)?.clients;
        let (client, mut queue) = clients.remove(clients.iter().position(|(key, _)| *key == entry.owner.client)?)?;
        queue.remove(queue.iter().position(|waiter| *waiter == id)?);
        if !queue.is_empty() {
            clients.push_back((client, queue));
        } else if clients.is_empty() {
            tenants.remove(&entry.owner.tenant);
        }
        Some(wait)
    }

    /// Gives memory to the waiters that now fit. Later classes go first, because their requests are nearer to their end.
    fn serve_waiters(&mut self) {
        if self.waiting == 0 {
            return;
        }
        for class in Class::ALL.into_iter().rev() {
            let mut tenants: VecDeque<u32> = self.classes[class as usize].waiters.keys().copied().collect();
            while let Some(tenant) = tenants.pop_front() {
                if let Some(id) = self.next_that_fits(class, tenant) {
                    self.grant(id, false);
                    tenants.push_back(tenant);
                }
            }
            if let Some(id) = self.next_for_overdraft(class) {
                self.grant(id, true);
                // The waiters behind it may fit.
                return self.serve_waiters();
            }
        }
    }

    fn next_that_fits(&mut self, class: Class, tenant: u32) -> Option<EntryId> {
        let waiters = self.classes[class as usize].waiters.get(&tenant)?;
        let mut limits = self.heads(waiters).map(|(id, wait)| (id, wait.bytes, self.exceeded_limit(id, wait.bytes)));
        let mut next = limits.find(|(_, _, limit)| *limit != Some(Limit::Client));
        let is_blocked = matches!(next, Some((_, _, Some(_))));
        if is_blocked {
            next = limits.find(|(id, bytes, limit)| limit.is_none() && self.is_modest(*id, *bytes));
        }
        drop(limits);
        self.classes[class as usize].waiters.get_mut(&tenant)?.is_blocked = is_blocked;
        next.map(|(id, _, _)| id)
    }

    fn next_for_overdraft(&self, class: Class) -> Option<EntryId> {
        let state = Some(&self.classes[class as usize]).filter(|state| state.overdraft.is_none())?;
        let tenants = state.waiters.range(state.next_tenant..).chain(state.waiters.range(..state.next_tenant));
        tenants.flat_map(|(_, waiters)| self.heads(waiters)).map(|(id, _)| id).find(|id| self.needs_overdraft(*id))
    }

    /// Iterates over the first waiter of each client.
    fn heads<'a>(&'a self, waiters: &'a Waiters) -> impl Iterator<Item = (EntryId, &'a Wait)> {
        let ids = waiters.clients.iter().filter_map(|(_, queue)| queue.front());
        ids.filter_map(|id| Some((*id, self.entries[*id].wait.as_ref()?)))
    }

    fn grant(&mut self, id: EntryId, overdraws: bool) {
        if let Some(Wait { bytes, waker }) = self.stop_waiting(id) {
            self.set(id, bytes, if overdraws { self.entries[id].covered } else { bytes });
            waker.wake();
        }
    }
}
