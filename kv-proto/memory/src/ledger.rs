//! Records the charges, and gives free memory and the overdrafts to the waiters. No I/O and no clock.
//!
//! Invariants: the waiters of a client are served in order, and the clients of a tenant in rotation; a waiter delays no
//! other tenant, no client that needs little, and no other client if only its own client is at its limit; after every
//! operation, no waiter that may be served is left waiting. A client's limit also bounds the number of tenants for
//! which its waiters compete at once.
//!
//! Not here: the limits (`limits`); finding the next waiter in logarithmic time (`waiters`).

use std::task::Waker;

use slab::Slab;

use crate::class::{Class, Owner};
use crate::limits::{Demand, EntryId, Holdings, Resize};
use crate::newcomers::Newcomers;
use crate::waiters::{Position, Waiters};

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
    position: Position,
    waker: Waker,
}

#[derive(Debug, Default)]
struct ClassState {
    guaranteed: usize,
    borrowed_max: usize,
    bytes: usize,
    covered: usize,
    overdraft: Option<EntryId>,
    /// The tenant at which the rotation of the overdraft continues.
    next_tenant: u32,
    holdings: Holdings,
    waiters: Waiters,
}

impl ClassState {
    /// Returns how much of the shared memory this class takes from the others.
    fn borrowed(&self) -> usize {
        self.covered.saturating_sub(self.guaranteed).min(self.borrowed_max)
    }
}

/// The charges and waiters of an account.
#[derive(Debug)]
pub(crate) struct Ledger {
    shared: usize,
    /// The sum of [`ClassState::borrowed`].
    borrowed: usize,
    classes: [ClassState; Class::ALL.len()],
    entries: Slab<Entry>,
    waiting: usize,
}

#[expect(clippy::indexing_slicing, reason = "each class has a state, and each id an entry until it is closed")]
impl Ledger {
    pub(crate) fn new(shared: usize, guaranteed: impl Fn(Class) -> usize) -> Self {
        let classes = Class::ALL.map(|class| {
            let borrowed_max = class.borrowed_bytes_max(shared);
            let mut state = ClassState { guaranteed: guaranteed(class), borrowed_max, ..ClassState::default() };
            state.waiters.newcomers = Newcomers::new(class, shared);
            state
        });
        Self { shared, borrowed: 0, classes, entries: Slab::new(), waiting: 0 }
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
        let Entry { class, covered, .. } = self.entries[id];
        let mut covered_after = bytes;
        if bytes > covered {
            let state = &self.classes[class as usize];
            let demand = state.holdings.demand(self.resize(id, bytes));
            if !self.admits(&demand) {
                let takes_overdraft = may_overdraw && state.overdraft.is_none() && demand.needs_overdraft();
                if state.overdraft != Some(id) && !takes_overdraft {
                    return false;
                }
                covered_after = covered;
            }
        }
        self.stop_waiting(id);
        self.set(id, bytes, covered_after);
        // Growth can serve a waiter too, because a client that reaches its own limit stops delaying the others.
        self.serve_waiters();
        true
    }

    /// Queues a charge for which [`Self::try_resize`] has failed, or updates its wait.
    pub(crate) fn wait(&mut self, id: EntryId, bytes: usize, waker: &Waker) {
        let resize = self.resize(id, bytes);
        let entry = &mut self.entries[id];
        let state = &mut self.classes[entry.class as usize];
        let position = if let Some(wait) = &mut entry.wait {
            wait.waker.clone_from(waker);
            if std::mem::replace(&mut wait.bytes, bytes) == bytes {
                return;
            }
            wait.position
        } else {
            let position = state.waiters.new_position(&resize);
            entry.wait = Some(Wait { bytes, position, waker: waker.clone() });
            self.waiting += 1;
            position
        };
        state.waiters.insert(position, resize, &state.holdings);
        self.serve_waiters();
    }

    fn resize(&self, id: EntryId, bytes: usize) -> Resize {
        let Entry { class, owner, covered, .. } = self.entries[id];
        Resize { id, class, owner, covered, bytes }
    }

    /// Returns the memory that a class can still get.
    fn free(&self, class: Class) -> usize {
        let state = &self.classes[class as usize];
        let shared = if class == Class::Anonymous { 0 } else { self.shared.saturating_sub(self.borrowed) };
        state.guaranteed.saturating_sub(state.covered) + shared.min(state.borrowed_max - state.borrowed())
    }

    /// Returns whether a charge fits without overtaking a waiter.
    fn admits(&self, demand: &Demand) -> bool {
        let Resize { class, owner, .. } = demand.resize;
        let ClassState { holdings, waiters, .. } = &self.classes[class as usize];
        let free = self.free(class);
        let fits = demand.threshold(holdings.of_tenant(owner.tenant)) <= free;
        let fits = fits || waiters.newcomers.admits(demand, holdings, self.borrowed);
        fits && !waiters.would_overtake(demand, holdings, free)
    }

    /// Changes a charge that does not wait.
    fn set(&mut self, id: EntryId, bytes: usize, covered: usize) {
        let entry = &mut self.entries[id];
        let state = &mut self.classes[entry.class as usize];
        state.bytes = state.bytes - entry.bytes + bytes;
        if covered != entry.covered {
            self.borrowed -= state.borrowed();
            state.covered = state.covered - entry.covered + covered;
            self.borrowed += state.borrowed();
            state.holdings.change(entry.owner, entry.covered, covered);
            if !state.waiters.is_empty() {
                state.waiters.refresh(entry.owner, &state.holdings);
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
        let state = &mut self.classes[entry.class as usize];
        state.waiters.remove(wait.position, entry.owner, &state.holdings);
        Some(wait)
    }

    /// Gives memory to the waiters that now fit. Later classes go first, because their requests are nearer to their end.
    fn serve_waiters(&mut self) {
        if self.waiting == 0 {
            return;
        }
        for class in Class::ALL.into_iter().rev() {
            while self.has_waiters(class) {
                if let Some(Demand { resize, .. }) = self.next_that_fits(class) {
                    self.grant(resize, resize.bytes);
                } else if let Some(Demand { resize, .. }) = self.next_for_overdraft(class) {
                    self.grant(resize, resize.covered);
                } else {
                    break;
                }
            }
        }
    }

    fn next_that_fits(&self, class: Class) -> Option<Demand> {
        let ClassState { holdings, waiters, .. } = &self.classes[class as usize];
        waiters.next(holdings, self.free(class)).or_else(|| waiters.newcomers.next(holdings, self.borrowed))
    }

    fn next_for_overdraft(&self, class: Class) -> Option<Demand> {
        let state = Some(&self.classes[class as usize]).filter(|state| state.overdraft.is_none())?;
        state.waiters.next_for_overdraft(state.next_tenant)
    }

    /// Ends a wait, and the turn of its tenant. What exceeds `covered` is overdrawn.
    fn grant(&mut self, Resize { id, class, owner, bytes, .. }: Resize, covered: usize) {
        if let Some(wait) = self.stop_waiting(id) {
            self.set(id, bytes, covered);
            let state = &mut self.classes[class as usize];
            state.waiters.end_turn(owner.tenant, &state.holdings);
            wait.waker.wake();
        }
    }
}
