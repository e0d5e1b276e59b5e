//! Compares the ledger with a specification that has no thresholds and no indexes, and scans all charges for each
//! decision. After every operation, the specification serves waiters until none may be served, and both must agree.

use std::collections::BTreeMap;

use super::*;
use crate::ledger::Ledger;
use crate::waiters::COMPETING_QUEUES_MAX;

const CLASSES: [Class; 4] = [Class::Anonymous, Class::Watches, Class::Responses, Class::Reads];
const GUARANTEED: usize = 64 << 10;
const SHARED: usize = 1 << 20;
const SMALL: usize = 16 << 10;

#[derive(Clone, Copy, Debug)]
struct Entry {
    class: Class,
    owner: Owner,
    bytes: usize,
    covered: usize,
    wanted: Option<usize>,
}

/// A charge and the size that it wants.
type Wish = (usize, usize);

#[derive(Default)]
struct Specification {
    entries: Vec<Entry>,
    /// All waiters, in the order of their clients' queues.
    queue: Vec<usize>,
    /// The rotations of the clients and the tenants that wait.
    clients: Vec<(Class, Owner)>,
    tenants: Vec<(Class, u32)>,
    next_overdraft_tenant: BTreeMap<Class, u32>,
}

impl Specification {
    fn covered(&self, class: Class, counts: impl Fn(Owner) -> bool) -> usize {
        self.entries.iter().filter(|entry| entry.class == class && counts(entry.owner)).map(|entry| entry.covered).sum()
    }

    fn borrowed(&self) -> usize {
        CLASSES.iter().map(|class| self.covered(*class, |_| true).saturating_sub(GUARANTEED)).sum()
    }

    /// Returns the memory that would be left free.
    fn left(&self, (id, bytes): Wish) -> Option<usize> {
        let Entry { class, covered, .. } = self.entries[id];
        let shared = if class == Class::Anonymous { 0 } else { SHARED.saturating_sub(self.borrowed()) };
        (GUARANTEED.saturating_sub(self.covered(class, |_| true)) + shared + covered).checked_sub(bytes)
    }

    /// Returns what the tenant would hold.
    fn tenant_total(&self, (id, bytes): Wish) -> Option<usize> {
        let Entry { class, owner, covered, .. } = self.entries[id];
        (owner.tenant != 0).then(|| self.covered(class, |other| other.tenant == owner.tenant) - covered + bytes)
    }

    /// Returns what the client would hold.
    fn client_total(&self, (id, bytes): Wish) -> Option<usize> {
        let Entry { class, owner, covered, .. } = self.entries[id];
        (owner.client != 0).then(|| self.covered(class, |other| other.client == owner.client) - covered + bytes)
    }

    /// Returns the memory that the client must leave free.
    fn client_reserve(&self, wish @ (id, bytes): Wish) -> usize {
        let factor = if self.entries[id].class == Class::Watches { 3 } else { 1 };
        self.client_total(wish).filter(|total| *total > bytes).map_or(0, |total| total.div_ceil(factor))
    }

    fn is_small(&self, wish: Wish) -> bool {
        self.client_total(wish).is_some_and(|total| total <= SMALL)
    }

    fn is_modest(&self, wish: Wish) -> bool {
        self.client_total(wish).is_some_and(|total| total <= self.left(wish).unwrap_or(0) / 4)
    }

    fn fits(&self, wish: Wish) -> bool {
        let Some(left) = self.left(wish) else { return false };
        let factor = if self.is_modest(wish) { 7 } else { 3 };
        self.is_small(wish)
            || (self.client_reserve(wish) <= left && self.tenant_total(wish).is_none_or(|total| total <= factor * left))
    }

    fn fits_as_newcomer(&self, wish @ (id, bytes): Wish) -> bool {
        let Entry { class, owner, covered, .. } = self.entries[id];
        matches!(class, Class::Responses | Class::Reads)
            && bytes <= SHARED / 5
            && self.tenant_total(wish) == Some(bytes)
            && self.covered(class, |other| other.tenant != 0 && other.tenant != owner.tenant) > 0
            && self.borrowed() + bytes - covered <= SHARED + SHARED / 5
    }

    /// Returns whether a waiter's queue is among the first of its client.
    fn competes(&self, (id, _): Wish) -> bool {
        let Entry { class, owner, .. } = self.entries[id];
        let queues = self.clients.iter().filter(|queue| (queue.0, queue.1.client) == (class, owner.client));
        owner.client == 0 || queues.take(COMPETING_QUEUES_MAX).any(|queue| queue.1 == owner)
    }

    /// Returns whether the tenant's limit is at least as strict as the client's.
    fn blocks(&self, wish @ (id, bytes): Wish) -> bool {
        let tenant_total = self.tenant_total(wish).unwrap_or(bytes - self.entries[id].covered);
        self.competes(wish) && !self.is_small(wish) && tenant_total >= 3 * self.client_reserve(wish)
    }

    fn needs_overdraft(&self, wish @ (id, bytes): Wish) -> bool {
        self.entries[id].bytes > 0 || self.client_total(wish).is_none_or(|total| total == bytes)
    }

    fn overdraft(&self, class: Class) -> Option<usize> {
        self.entries.iter().position(|entry| entry.class == class && entry.bytes > entry.covered)
    }

    fn first_waiter(&self, client: (Class, Owner)) -> Option<Wish> {
        let id = *self.queue.iter().find(|id| (self.entries[**id].class, self.entries[**id].owner) == client)?;
        Some((id, self.entries[id].wanted?))
    }

    /// Returns the first waiter of each client of a tenant, in rotation.
    fn heads(&self, tenant: (Class, u32)) -> Vec<Wish> {
        let clients = self.clients.iter().filter(|(class, owner)| (*class, owner.tenant) == tenant);
        clients.filter_map(|client| self.first_waiter(*client)).collect()
    }

    fn next_that_fits(&self, heads: &[Wish]) -> Option<Wish> {
        let heads: &[Wish] = &Vec::from_iter(heads.iter().copied().filter(|wish| self.competes(*wish)));
        let in_turn = heads.iter().position(|wish| self.blocks(*wish)).map_or(heads, |blocker| &heads[..=blocker]);
        let passing =
            heads.iter().filter(|wish| self.fits(**wish) && (self.is_small(**wish) || self.is_modest(**wish)));
        let modest_from = |wish @ (id, bytes): Wish| {
            let reserve = if self.is_small(wish) { 0 } else { 4 * self.client_total(wish).unwrap() };
            bytes - self.entries[id].covered + reserve
        };
        in_turn.iter().find(|wish| self.fits(**wish)).or(passing.min_by_key(|wish| modest_from(**wish))).copied()
    }

    fn next_newcomer(&self, heads: &[Wish]) -> Option<Wish> {
        let foremost = heads.first().into_iter().chain(heads.iter().find(|wish| self.blocks(**wish))).copied();
        foremost.filter(|wish| self.fits_as_newcomer(*wish)).min_by_key(|(id, bytes)| bytes - self.entries[*id].covered)
    }

    /// Returns a waiter that may be served, and how much of it would be covered.
    fn next(&self, class: Class) -> Option<(Wish, usize)> {
        let mut tenants: Vec<_> = self.tenants.iter().copied().filter(|tenant| tenant.0 == class).collect();
        let next = tenants.iter().find_map(|tenant| self.next_that_fits(&self.heads(*tenant)));
        let next = next.or_else(|| tenants.iter().find_map(|tenant| self.next_newcomer(&self.heads(*tenant))));
        if next.is_some() || self.overdraft(class).is_some() {
            return next.map(|wish| (wish, wish.1));
        }
        let from = self.next_overdraft_tenant.get(&class).unwrap_or(&0);
        tenants.sort_by_key(|(_, tenant)| tenant.wrapping_sub(*from));
        let may_overdraw =
            |wish: &Wish| self.entries[wish.0].bytes > 0 || (self.competes(*wish) && self.needs_overdraft(*wish));
        let wish = tenants.iter().flat_map(|tenant| self.heads(*tenant)).find(may_overdraw)?;
        Some((wish, self.entries[wish.0].covered))
    }

    fn serve(&mut self) {
        while let Some((wish, covered)) = CLASSES.into_iter().rev().find_map(|class| self.next(class)) {
            self.set(wish, covered);
            let tenant = (self.entries[wish.0].class, self.entries[wish.0].owner.tenant);
            self.tenants.sort_by_key(|other| *other == tenant);
        }
    }

    fn set(&mut self, (id, bytes): Wish, covered: usize) {
        let Entry { class, owner, wanted, .. } = self.entries[id];
        self.entries[id] = Entry { class, owner, bytes, covered, wanted: None };
        if bytes > covered {
            self.next_overdraft_tenant.insert(class, owner.tenant + 1);
        }
        if wanted.is_some() {
            self.queue.retain(|waiter| *waiter != id);
            self.clients.retain(|client| *client != (class, owner));
            self.clients.extend(self.first_waiter((class, owner)).map(|_| (class, owner)));
            if self.heads((class, owner.tenant)).is_empty() {
                self.tenants.retain(|tenant| *tenant != (class, owner.tenant));
            }
        }
    }

    fn force(&mut self, wish @ (id, bytes): Wish) {
        let Entry { class, covered, .. } = self.entries[id];
        self.set(wish, if self.overdraft(class) == Some(id) { bytes.min(covered) } else { bytes });
    }

    fn would_overtake(&self, wish: Wish) -> bool {
        let Entry { class, owner, .. } = self.entries[wish.0];
        let is_blocked = self.heads((class, owner.tenant)).into_iter().any(|head| self.blocks(head));
        !self.is_small(wish) && (self.clients.contains(&(class, owner)) || (is_blocked && !self.is_modest(wish)))
    }

    fn try_resize(&mut self, wish @ (id, bytes): Wish, may_overdraw: bool) -> bool {
        let Entry { class, covered, .. } = self.entries[id];
        let fits = self.fits(wish) || self.fits_as_newcomer(wish);
        if bytes <= covered || (fits && !self.would_overtake(wish)) {
            self.set(wish, bytes);
        } else if self.overdraft(class).map_or(may_overdraw && self.needs_overdraft(wish), |holder| holder == id) {
            self.set(wish, covered);
        } else {
            return false;
        }
        true
    }

    fn wait(&mut self, (id, bytes): Wish) {
        let Entry { class, owner, covered, .. } = self.entries[id];
        if self.entries[id].wanted.replace(bytes).is_none() {
            self.queue.insert(if covered > 0 { 0 } else { self.queue.len() }, id);
        }
        if !self.clients.contains(&(class, owner)) {
            self.clients.push((class, owner));
        }
        if !self.tenants.contains(&(class, owner.tenant)) {
            self.tenants.push((class, owner.tenant));
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    Force(usize),
    Try { bytes: usize, may_overdraw: bool },
    Wait(usize),
}

fn operation() -> impl Strategy<Value = Operation> {
    // Round sizes meet the limits exactly, and tie with each other.
    let size = || prop_oneof![1..2 * SMALL, 1..SHARED / 8, 1..SHARED / 2, (1..16_usize).prop_map(|n| n * SMALL)];
    prop_oneof![
        3 => Just(Operation::Force(0)),
        1 => size().prop_map(Operation::Force),
        1 => (size(), any::<bool>()).prop_map(|(bytes, may_overdraw)| Operation::Try { bytes, may_overdraw }),
        6 => size().prop_map(Operation::Wait),
    ]
}

proptest! {
    #[test]
    fn the_ledger_serves_the_same_waiters_as_a_linear_scan_and_leaves_none_that_may_be_served(
        charges in (1..8_u32, prop_oneof![1..3_u32, 1..12_u32]).prop_flat_map(|(tenants, clients)| {
            let class = prop_oneof![3 => Just(Class::Responses), 1 => prop::sample::select(&CLASSES)];
            prop::collection::vec((class, 0..=tenants, 0..=clients), 2..40)
        }),
        operations in prop::collection::vec((any::<prop::sample::Index>(), operation()), 0..200),
    ) {
        let mut ledger = Ledger::new(SHARED, |_| GUARANTEED);
        let mut expected = Specification::default();
        for (class, tenant, client) in charges {
            let owner = Owner { tenant, client };
            prop_assert_eq!(ledger.open(class, owner), expected.entries.len());
            expected.entries.push(Entry { class, owner, bytes: 0, covered: 0, wanted: None });
        }
        for (index, operation) in operations {
            let id = index.index(expected.entries.len());
            match operation {
                Operation::Force(bytes) => {
                    ledger.force(id, bytes);
                    expected.force((id, bytes));
                }
                Operation::Try { bytes, may_overdraw } => {
                    let fits = expected.try_resize((id, bytes), may_overdraw);
                    prop_assert_eq!(ledger.try_resize(id, bytes, may_overdraw), fits);
                }
                Operation::Wait(bytes) => {
                    let fits = expected.try_resize((id, bytes), true);
                    prop_assert_eq!(ledger.try_resize(id, bytes, true), fits);
                    if !fits {
                        ledger.wait(id, bytes, Waker::noop());
                        expected.wait((id, bytes));
                    }
                }
            }
            expected.serve();
            for (id, entry) in expected.entries.iter().enumerate() {
                let found = (ledger.bytes(id), ledger.is_waiting(id), ledger.is_overdrawn(id));
                prop_assert_eq!(found, (entry.bytes, entry.wanted.is_some(), entry.bytes > entry.covered), "{}", id);
            }
            prop_assert_eq!(ledger.waiting(), expected.queue.len());
        }
    }
}
