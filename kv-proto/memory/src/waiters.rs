//! The waiters of one class, with each tenant indexed by the free memory that it needs. A release that serves no waiter
//! compares one number.
//!
//! Invariants: the waiters that a client has for a tenant are served in order, and the tenants in rotation; the indexes
//! are current as long as [`Waiters::refresh`] follows every change of the holdings.
//!
//! Every operation takes O(log waiters).
//!
//! Not here: the choice among the clients of a tenant (`rotation`).

use std::collections::{BTreeMap, BTreeSet};

use crate::class::Owner;
use crate::limits::{Demand, Holdings, Resize};
use crate::min_tree::MinTree;
use crate::newcomers::Newcomers;
use crate::rotation::{Rotation, Turn};

/// A client's waiters for this many tenants compete for memory at once. For further tenants, the client counts as at its
/// limit until their turn. Without this bound, each change of its holdings could reindex thousands of tenants.
pub(crate) const COMPETING_QUEUES_MAX: usize = if cfg!(test) { 3 } else { 16 };

/// A place in the queue of a client. The lowest goes first.
pub(crate) type Position = i64;

/// The waiters that one client has for one tenant.
#[derive(Debug)]
struct Queue {
    turn: Turn,
    resizes: BTreeMap<Position, Resize>,
}

#[derive(Debug)]
struct WaitingTenant {
    turn: Turn,
    clients: Rotation,
}

/// The waiters of a class.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    /// By client, and then by tenant.
    queues: BTreeMap<(u32, u32), Queue>,
    /// The tenants of the queues, by client and turn. The unknown client has no limit, and is omitted.
    queue_order: BTreeMap<(u32, Turn), u32>,
    tenants: BTreeMap<u32, WaitingTenant>,
    /// The ids of the tenants, weighted by [`Rotation::threshold`].
    by_turn: MinTree<Turn, u32, 1>,
    /// The tenants with a waiter that may take the overdraft.
    wanting_overdraft: BTreeSet<u32>,
    pub(crate) newcomers: Newcomers,
    /// The source of turns and positions.
    sequence: i64,
}

impl Waiters {
    pub(crate) fn is_empty(&self) -> bool {
        self.tenants.is_empty()
    }

    /// Returns whether a charge must queue behind a waiter even if it fits.
    pub(crate) fn would_overtake(&self, demand: &Demand, holdings: &Holdings, free: usize) -> bool {
        let Owner { tenant, client } = demand.resize.owner;
        let Some(waiting) = self.tenants.get(&tenant) else { return false };
        let is_blocked = waiting.clients.is_blocked(holdings.of_tenant(tenant)) && demand.modest_threshold() > free;
        (is_blocked || self.queues.contains_key(&(client, tenant))) && !demand.is_small()
    }

    /// Returns the next waiter that fits.
    pub(crate) fn next(&self, holdings: &Holdings, free: usize) -> Option<Demand> {
        let tenant = self.by_turn.first(|[threshold]| threshold <= free)?;
        self.tenants.get(&tenant)?.clients.next(holdings.of_tenant(tenant), free)
    }

    /// Returns the next waiter for the overdraft, whose rotation continues at `from_tenant`.
    pub(crate) fn next_for_overdraft(&self, from_tenant: u32) -> Option<Demand> {
        let tenant = self.wanting_overdraft.range(from_tenant..).next().or_else(|| self.wanting_overdraft.first())?;
        self.tenants.get(tenant)?.clients.next_for_overdraft()
    }

    /// Returns the position for a new waiter.
    pub(crate) fn new_position(&mut self, resize: &Resize) -> Position {
        let sequence = self.next_sequence();
        // The client's other waiters may need the memory that this charge holds.
        if resize.covered > 0 { -sequence } else { sequence }
    }

    /// Adds or replaces a waiter.
    pub(crate) fn insert(&mut self, position: Position, resize: Resize, holdings: &Holdings) {
        let Owner { tenant, client } = resize.owner;
        let turn = self.next_sequence();
        self.tenants.entry(tenant).or_insert_with(|| WaitingTenant { turn, clients: Rotation::default() });
        let queue = self.queues.entry((client, tenant)).or_insert_with(|| Queue { turn, resizes: BTreeMap::new() });
        queue.resizes.insert(position, resize);
        if client != 0 {
            self.queue_order.insert((client, queue.turn), tenant);
        }
        self.index_client(resize.owner, holdings);
        self.index_tenant(tenant, holdings);
    }

    /// Removes a waiter, and sends its client to the end of the rotation.
    pub(crate) fn remove(&mut self, position: Position, owner: Owner, holdings: &Holdings) {
        let turn = self.next_sequence();
        let Some(queue) = self.queues.get_mut(&(owner.client, owner.tenant)) else { return };
        let Some(waiting) = self.tenants.get_mut(&owner.tenant) else { return };
        let ended = std::mem::replace(&mut queue.turn, turn);
        waiting.clients.remove(ended);
        self.queue_order.remove(&(owner.client, ended));
        queue.resizes.remove(&position);
        if queue.resizes.is_empty() {
            self.queues.remove(&(owner.client, owner.tenant));
        } else if owner.client != 0 {
            self.queue_order.insert((owner.client, turn), owner.tenant);
        }
        self.index_client(owner, holdings);
        // Another queue of the client may now compete.
        self.refresh(owner, holdings);
    }

    /// Sends a tenant to the end of the rotation.
    pub(crate) fn end_turn(&mut self, tenant: u32, holdings: &Holdings) {
        let turn = self.next_sequence();
        let Some(waiting) = self.tenants.get_mut(&tenant) else { return };
        let ended = std::mem::replace(&mut waiting.turn, turn);
        self.by_turn.remove(ended);
        self.newcomers.remove(ended);
        self.index_tenant(tenant, holdings);
    }

    /// Updates the indexes after the holdings of an owner have changed.
    pub(crate) fn refresh(&mut self, Owner { tenant, client }: Owner, holdings: &Holdings) {
        let competing: Vec<_> = self.competing_tenants(client).collect();
        for competing in competing {
            self.index_client(Owner { tenant: competing, client }, holdings);
            if competing != tenant {
                self.index_tenant(competing, holdings);
            }
        }
        self.index_tenant(tenant, holdings);
    }

    /// Iterates over the tenants whose indexes depend on the holdings of a client.
    fn competing_tenants(&self, client: u32) -> impl Iterator<Item = u32> {
        let queues = self.queue_order.range((client, Turn::MIN)..=(client, Turn::MAX));
        queues.take(COMPETING_QUEUES_MAX).map(|(_, tenant)| *tenant)
    }

    fn next_sequence(&mut self) -> i64 {
        self.sequence += 1;
        self.sequence
    }

    /// Enters the first waiter of a client, if it has one, in the rotation of its tenant.
    fn index_client(&mut self, owner: Owner, holdings: &Holdings) {
        let competes = owner.client == 0 || self.competing_tenants(owner.client).any(|tenant| tenant == owner.tenant);
        if let Some(queue) = self.queues.get(&(owner.client, owner.tenant))
            && let Some((_, first)) = queue.resizes.first_key_value()
            && let Some(waiting) = self.tenants.get_mut(&owner.tenant)
        {
            let demand = if competes { holdings.demand(*first) } else { Demand::at_client_limit(*first) };
            waiting.clients.insert(queue.turn, demand);
        }
    }

    /// Enters a tenant in the indexes of the class, or removes it after its last waiter.
    fn index_tenant(&mut self, tenant: u32, holdings: &Holdings) {
        let Some(WaitingTenant { turn, clients }) = self.tenants.get(&tenant) else { return };
        if clients.next_for_overdraft().is_some() {
            self.wanting_overdraft.insert(tenant);
        } else {
            self.wanting_overdraft.remove(&tenant);
        }
        self.newcomers.remove(*turn);
        if clients.is_empty() {
            self.by_turn.remove(*turn);
            self.tenants.remove(&tenant);
        } else {
            let held = holdings.of_tenant(tenant);
            self.by_turn.insert(*turn, tenant, [clients.threshold(held)]);
            self.newcomers.insert(*turn, clients, held, holdings);
        }
    }
}
