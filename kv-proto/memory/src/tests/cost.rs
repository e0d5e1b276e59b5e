//! The work of an operation grows with the logarithm of the number of waiters. The tests count the examined nodes of
//! the indexes, each of which stands for a waiter or a tenant.

use super::*;
use crate::min_tree::EXAMINED;

const FEW_WAITERS: u32 = 1 << 6;
const MANY_WAITERS: u32 = 1 << 12;

/// The logarithm doubles from few to many waiters, whereas a scan takes 64 times as long.
const COST_RATIO_MAX: usize = 3;

/// The free memory of a class is then about 16 GiB.
const CAPACITY: usize = 48 << 30;

/// Waiters of one shape.
#[derive(Clone, Copy)]
struct Shape {
    /// Returns the owner of the waiter with a number from 1.
    owner: fn(u32) -> Owner,
    /// What the owner of each waiter holds in another charge.
    held_bytes: usize,
    /// What the tenant holds beside that for each waiter, without a client.
    tenant_bytes: usize,
    wanted_bytes: usize,
    /// The memory that is left free, at which no waiter fits.
    free_bytes: usize,
    /// How far the charges exceed the account instead.
    excess_bytes: usize,
}

/// Returns the most waiters that one operation examines, for itself and for each waiter that it serves.
fn highest_cost(shape: Shape, count: u32) -> usize {
    let account = Account::new(CAPACITY);
    let charge = |owner| account.charge(Class::Responses, owner);
    let hold = |owner, bytes| {
        let mut held = charge(owner);
        held.set(bytes);
        held
    };
    let mut overdrawn = charge(Owner::default());
    assert!(overdrawn.try_overdraw(2 * CAPACITY));
    let mut held: Vec<_> = (1..=count).map(|number| hold((shape.owner)(number), shape.held_bytes)).collect();
    let tenant = |number| Owner { client: 0, ..(shape.owner)(number) };
    let _of_tenants: Vec<_> = (1..=count).map(|number| hold(tenant(number), shape.tenant_bytes)).collect();
    let mut filler = charge(Owner::default());
    for step in (0..CAPACITY.ilog2()).rev() {
        _ = filler.try_resize(filler.bytes() + (1 << step));
    }
    filler.set(filler.bytes() + shape.excess_bytes - shape.free_bytes);

    let mut highest = 0;
    let mut measure = |operation: &mut dyn FnMut()| {
        let waiting = account.waiting();
        EXAMINED.set(0);
        operation();
        highest = highest.max(EXAMINED.get() / (1 + waiting.saturating_sub(account.waiting())));
    };
    let mut waiters: Vec<_> = (1..=count).map(|number| charge((shape.owner)(number))).collect();
    for waiter in &mut waiters {
        measure(&mut || assert!(!gets(waiter, shape.wanted_bytes)));
    }
    // The free memory crosses the size of the waiters in both directions, through another tenant and another class.
    for class in [Class::Responses, Class::Requests] {
        let mut other = account.charge(class, Owner { tenant: u32::MAX, client: u32::MAX });
        measure(&mut || assert_eq!(other.try_resize(20_000), shape.free_bytes > 0 || class == Class::Requests));
        measure(&mut || other.set(CAPACITY));
        measure(&mut || other.set(0));
    }
    let middle = waiters.len() / 2;
    measure(&mut || _ = charge((shape.owner)(count)).try_resize(20_000));
    measure(&mut || assert!(!gets(&mut waiters[middle], shape.wanted_bytes + 1)));
    measure(&mut || drop(waiters.remove(middle)));
    assert_eq!(account.waiting(), waiters.len());

    measure(&mut || overdrawn.set(0));
    measure(&mut || drop(held.pop()));
    for _ in 0..8 {
        measure(&mut || filler.set(filler.bytes() - shape.wanted_bytes));
    }
    assert!(account.waiting() < waiters.len());
    measure(&mut || filler.set(0));
    assert_eq!(account.waiting(), 0);
    highest
}

#[track_caller]
fn assert_logarithmic(shape: Shape) {
    let [few, many] = [FEW_WAITERS, MANY_WAITERS].map(|count| highest_cost(shape, count));
    assert!(few > 0 && many <= COST_RATIO_MAX * few, "examined {few} of {FEW_WAITERS}, and {many} of {MANY_WAITERS}");
}

const AT_TENANT_LIMIT: Shape = Shape {
    owner: |client| Owner { tenant: 1, client },
    held_bytes: 0,
    tenant_bytes: 32 << 10,
    wanted_bytes: MIB,
    free_bytes: 9 * MIB / 8,
    excess_bytes: 0,
};

const AT_CLIENT_LIMIT: Shape = Shape { held_bytes: MIB, tenant_bytes: 0, free_bytes: 2 * MIB, ..AT_TENANT_LIMIT };

#[test]
fn many_clients_of_one_tenant_cost_logarithmic_work() {
    assert_logarithmic(AT_TENANT_LIMIT);
}

#[test]
fn many_waiters_of_one_client_cost_logarithmic_work() {
    for owner in [|_| Owner { tenant: 1, client: 1 }, |_| Owner { tenant: 1, client: 0 }] {
        // Only the first waiter of a queue is in the indexes, so the count is constant.
        assert_logarithmic(Shape { owner, ..AT_TENANT_LIMIT });
    }
}

#[test]
fn many_clients_at_their_own_limits_cost_logarithmic_work() {
    for owner in [|client| Owner { tenant: 0, client }, |client| Owner { tenant: 1, client }] {
        assert_logarithmic(Shape { owner, ..AT_CLIENT_LIMIT });
    }
}

#[test]
fn many_tenants_cost_logarithmic_work() {
    assert_logarithmic(Shape { owner: |tenant| Owner { tenant, client: 0 }, ..AT_TENANT_LIMIT });
    assert_logarithmic(Shape { owner: |tenant| Owner { tenant, client: tenant }, ..AT_CLIENT_LIMIT });
}

#[test]
fn many_tenants_that_hold_nothing_cost_logarithmic_work() {
    let owner = |tenant| Owner { tenant, client: tenant };
    assert_logarithmic(Shape { owner, tenant_bytes: 0, free_bytes: 0, excess_bytes: CAPACITY / 16, ..AT_TENANT_LIMIT });
}

#[test]
fn many_tenants_of_one_client_cost_logarithmic_work() {
    assert_logarithmic(Shape { owner: |tenant| Owner { tenant, client: 1 }, ..AT_TENANT_LIMIT });
}
