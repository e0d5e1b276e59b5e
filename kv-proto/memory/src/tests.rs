//! Limits, the order of waiters, the overdraft and the stall rule.

mod cost;
mod specification;

use std::task::{Context, Waker};
use std::time::Duration;

use futures::FutureExt as _;
use proptest::prelude::*;
use tokio::time::sleep;

use crate::{Account, Charge, Class, Excess, Owner, StallTimer};

const MIB: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);

fn response(account: &Account, tenant: u32, client: u32) -> Charge {
    account.charge(Class::Responses, Owner { tenant, client })
}

/// Takes charges of 1 MiB until one is refused.
fn fill(mut new: impl FnMut() -> Charge) -> Vec<Charge> {
    std::iter::from_fn(|| Some(new())).map_while(|mut one| one.try_resize(MIB).then_some(one)).collect()
}

fn gets(charge: &mut Charge, bytes: usize) -> bool {
    charge.resize(bytes).now_or_never().is_some()
}

#[test]
fn a_client_and_a_tenant_leave_memory_for_the_others() {
    // Responses can get 30 MiB of shared memory and 4.5 of their own.
    let account = Account::new(96 * MIB);
    let first_client = fill(|| response(&account, 1, 1));
    let other_clients = fill(|| response(&account, 1, 0));
    let other_tenant = fill(|| response(&account, 2, 0));
    assert_eq!([first_client.len(), other_clients.len(), other_tenant.len()], [17, 8, 7]);
    assert!(response(&account, 1, 1).try_resize(100), "a small response needs no share");
}

#[test]
fn every_class_keeps_its_guaranteed_share() {
    let account = Account::new(96 * MIB);
    let held = Class::ALL.map(|class| fill(|| account.charge(class, Owner::default())));
    for (class, charges) in Class::ALL.into_iter().zip(&held) {
        let only_borrows =
            matches!(class, Class::RedisLarge | Class::RedisForwarded | Class::RemoteReads | Class::Indexes);
        assert!(charges.len() >= 2 || only_borrows, "{class:?} got {} MiB", charges.len());
    }
    assert_eq!(held[Class::Anonymous as usize].len(), 2, "anonymous callers do not borrow");
    assert!(held.iter().map(Vec::len).sum::<usize>() <= 96);
}

#[test]
fn indexes_are_counted_in_full_but_take_at_most_half_of_the_shared_memory() {
    // Responses can get 30 MiB of shared memory and 4.5 of their own.
    let account = Account::new(96 * MIB);
    let mut index = account.charge(Class::Indexes, Owner::default());
    for (index_mib, response_mib) in [(10, 24), (15, 19), (500, 19), (0, 34)] {
        index.set(index_mib * MIB);
        assert_eq!(account.used(Class::Indexes), index_mib * MIB);
        assert_eq!(fill(|| response(&account, 0, 0)).len(), response_mib);
    }
    assert_eq!(fill(|| account.charge(Class::Indexes, Owner::default())).len(), 15);
}

#[test]
fn waiters_are_served_in_order_and_are_not_overtaken() {
    let account = Account::new(96 * MIB);
    let mut held = fill(|| response(&account, 1, 0));
    let [mut overdrawn, mut large, mut later] = [1, 2, 3].map(|client| response(&account, 1, client));
    assert!(gets(&mut overdrawn, 500 * MIB) && overdrawn.is_overdrawn());
    assert!(!gets(&mut large, 4 * MIB));
    held.truncate(held.len() - 2);
    assert!(!gets(&mut later, 21 * MIB / 8) && account.is_contended());
    assert!(gets(&mut response(&account, 2, 4), MIB), "another tenant does not queue");
    held.truncate(held.len() - 2);
    assert_eq!([large.bytes(), later.bytes()], [4 * MIB, 0]);
    drop(overdrawn);
    assert!(gets(&mut later, 21 * MIB / 8) && later.is_overdrawn());
}

#[test]
fn modest_clients_pass_the_large_responses_of_their_tenant_but_leave_an_eighth() {
    let account = Account::new(96 * MIB);
    let mut large: Vec<_> = (1..=12).map(|client| response(&account, 1, client)).collect();
    assert_eq!(large.iter_mut().map(|charge| gets(charge, 8 * MIB)).filter(|fits| *fits).count(), 4);
    let mut clients = 100..;
    let mut modest = fill(|| response(&account, 1, clients.next().unwrap()));
    assert_eq!(modest.len(), 6);
    let mut next = response(&account, 1, 99);
    assert!(!gets(&mut next, MIB));
    modest.pop();
    assert_eq!(next.bytes(), MIB);
    assert!(response(&account, 2, 98).try_resize(3 * MIB));
}

#[test]
fn a_tenant_that_fills_all_classes_leaves_each_newcomer_one_response() {
    let account = Account::new(96 * MIB);
    let _unread = fill(|| response(&account, 1, 0));
    let _rest = Class::ALL.map(|class| fill(|| account.charge(class, Owner { tenant: 1, client: 0 })));
    let first = fill(|| response(&account, 2, 0));
    let mut tenants = 3..;
    let others = fill(|| response(&account, tenants.next().unwrap(), 0));
    assert_eq!([first.len(), others.len()], [1, 5]);
    let used: usize = Class::ALL.map(|class| account.used(class)).iter().sum();
    assert!(used <= account.capacity() + account.capacity() / 10, "the margin is small");
}

#[test]
fn tenants_get_released_memory_in_rotation() {
    let account = Account::new(96 * MIB);
    let write = |tenant| account.charge(Class::Requests, Owner { tenant, client: 0 });
    let mut overdrawn = write(0);
    assert!(gets(&mut overdrawn, 500 * MIB));
    let mut held = fill(|| write(0));
    let mut charges = Vec::from([1, 1, 1, 2, 2].map(|tenant| (tenant, write(tenant))));
    charges.iter_mut().for_each(|(_, charge)| assert!(!gets(charge, MIB)));
    held.truncate(held.len() - 2);
    let next = || charges.iter().position(|(_, charge)| charge.bytes() > 0).map(|holder| charges.remove(holder).0);
    assert_eq!(Vec::from_iter(std::iter::from_fn(next)), [1, 2, 1, 2, 1]);
}

#[test]
fn tenants_get_the_overdraft_in_rotation() {
    let account = Account::new(0);
    let mut charges = Vec::from([1, 1, 1, 1, 2, 2].map(|tenant| (tenant, response(&account, tenant, 0))));
    charges.iter_mut().for_each(|(_, charge)| _ = gets(charge, MIB));
    let next = || charges.iter().position(|(_, charge)| charge.is_overdrawn()).map(|holder| charges.remove(holder).0);
    assert_eq!(Vec::from_iter(std::iter::from_fn(next)), [1, 2, 1, 2, 1, 1]);
}

#[test]
fn a_client_at_its_limit_takes_no_overdraft_and_delays_no_other() {
    let account = Account::new(96 * MIB);
    let mut unread = fill(|| response(&account, 1, 1));
    let mut next = response(&account, 1, 1);
    assert!(!gets(&mut next, MIB));
    assert!(response(&account, 1, 2).try_resize(MIB));
    unread.pop();
    assert!(gets(&mut next, MIB) && !next.is_overdrawn());
}

#[test]
fn a_charge_that_allows_the_overdraft_does_not_wait_for_its_client() {
    let account = Account::new(96 * MIB);
    let _queued = fill(|| response(&account, 1, 1));
    let [mut first, mut second] = [(); 2].map(|()| response(&account, 1, 1));
    first.allow_overdraft();
    second.allow_overdraft();
    assert!(gets(&mut first, MIB) && !gets(&mut second, MIB));
    first.set(0);
    assert_eq!([first, second].each_ref().map(|one| (one.bytes(), one.is_overdrawn())), [(0, false), (MIB, true)]);
}

#[test]
fn a_full_stream_of_watches_fits_a_budget_of_512_mib_and_leaves_room_for_others() {
    let account = Account::new(192 * MIB);
    let watch = |tenant, client| account.charge(Class::Watches, Owner { tenant, client });
    let mut watches: Vec<_> = (0..20_000).map(|_| watch(1, 1)).collect();
    watches.retain_mut(|charge| charge.try_resize(3 << 10));
    assert!((16_384..20_000).contains(&watches.len()), "{}", watches.len());
    assert!(watch(1, 2).try_resize(3 * MIB) && watch(2, 3).try_resize(12 * MIB));
}

proptest! {
    /// Each job grows to its size in steps, and ends once it has it.
    #[test]
    fn growing_charges_stay_within_the_account_and_all_complete(
        jobs in prop::collection::vec((0..3_usize, 0..3_u32, 0..4_u32, 1..40_usize, 1..2 * MIB), 1..40),
    ) {
        let account = Account::new(16 * MIB);
        let mut jobs: Vec<_> = jobs
            .into_iter()
            .map(|(class, tenant, client, steps, step)| {
                (account.charge(Class::ALL[class], Owner { tenant, client }), 1, steps, step)
            })
            .collect();
        while !jobs.is_empty() {
            let mut has_moved = false;
            jobs.retain_mut(|(charge, next, steps, step)| {
                let has_grown = gets(charge, *next * *step);
                has_moved |= has_grown;
                *next += usize::from(has_grown);
                next <= steps
            });
            prop_assert!(has_moved || jobs.iter().any(|(charge, next, _, step)| charge.bytes() == next * step));
            let covered = jobs.iter().filter(|(charge, ..)| !charge.is_overdrawn()).map(|(charge, ..)| charge.bytes());
            prop_assert!(covered.sum::<usize>() <= account.capacity());
        }
        prop_assert_eq!((Class::ALL.map(|class| account.used(class)).iter().sum::<usize>(), account.waiting()), (0, 0));
    }
}

/// Returns an account with a waiter, and the charges that keep it so.
fn contended() -> (Account, [Charge; 2]) {
    let account = Account::new(0);
    let mut charges = [1, 2].map(|client| response(&account, 0, client));
    assert_eq!(charges.each_mut().map(|charge| gets(charge, MIB)), [true, false]);
    (account, charges)
}

#[test]
fn ordinary_queues_and_anonymous_callers_drop_no_slow_client() {
    let account = Account::new(0);
    let mut reads = [(); 2].map(|()| account.charge(Class::Reads, Owner::default()));
    assert_eq!(reads.each_mut().map(|charge| gets(charge, MIB)), [true, false]);
    for class in [Class::Anonymous, Class::RemoteReads, Class::Indexes] {
        assert!(!account.charge(class, Owner::default()).try_resize(MIB) && !account.is_contended());
    }
    assert!(!response(&account, 0, 0).try_resize(MIB) && account.is_contended());
}

fn is_stalled(timer: &mut StallTimer, account: &Account) -> bool {
    timer.poll_stalled(account, &mut Context::from_waker(Waker::noop()))
}

/// Returns whether a client that moves this much per second is dropped within a minute.
async fn is_dropped(account: &Account, held_bytes: usize, bytes_per_second: usize) -> bool {
    let mut timer = StallTimer::default();
    for _ in 0..60 {
        if is_stalled(&mut timer, account) {
            return true;
        }
        sleep(SECOND).await;
        timer.moved(bytes_per_second, held_bytes);
    }
    false
}

#[tokio::test(start_paused = true)]
async fn the_required_rate_grows_with_the_memory_but_stays_below_four_megabits() {
    let (account, charges) = contended();
    assert!(!is_dropped(&account, 4 * MIB, 64 << 10).await);
    assert!(is_dropped(&account, 16 * MIB, 64 << 10).await);
    assert!(!is_dropped(&account, 512 * MIB, 450_000).await);
    drop(charges);
    assert!(!is_dropped(&account, 512 * MIB, 1).await, "no other charge waits");
}

#[tokio::test(start_paused = true)]
async fn a_pause_of_the_node_does_not_count_against_the_client() {
    let (account, _charges) = contended();
    let mut timer = StallTimer::default();
    assert!(!is_stalled(&mut timer, &account));
    timer.moved(1, 16 * MIB);
    sleep(20 * SECOND).await;
    assert!(!is_stalled(&mut timer, &account));
    sleep(11 * SECOND).await;
    assert!(is_stalled(&mut timer, &account));
}

#[tokio::test(start_paused = true)]
async fn producers_pause_for_uncharged_responses_only_if_their_clients_can_be_disconnected() {
    let account = Account::new(8 * MIB);
    let is_evicted =
        |excess: &mut Excess| excess.poll_evicted(100 * MIB, false, &mut Context::from_waker(Waker::noop()));
    let [mut first, mut second] = [(); 2].map(|()| Excess::new(&account));
    assert!(!is_evicted(&mut first) && account.pause_while_flooded().now_or_never().is_some());
    assert!(!is_evicted(&mut second) && account.is_flooded());
    account.pause_while_flooded().await;
    assert!(is_evicted(&mut first));
    drop(first);
    assert!(!is_evicted(&mut second) && !account.is_flooded());
}
