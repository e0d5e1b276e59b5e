//! The limits of tenants and clients, each expressed as a *threshold*: the least free memory at which a charge fits.
//!
//! The limit of an owner is a multiple of the memory that is still free, like the dynamic thresholds with which a
//! network switch shares its buffer. Of 40 MiB, a first tenant gets 30. A second one then gets 7.5, and more as the
//! first releases memory. So a tenant that holds 26 MiB and wants 4 more has a threshold of 4 + 30 / 3 = 14 MiB.
//!
//! Invariant: a [`Demand`] depends neither on the free memory nor on what its tenant holds, so it stays valid until
//! the holdings of its own client change.
//!
//! Not here: the order of waiters (`rotation`, `waiters`).

use std::collections::BTreeMap;

use crate::class::{Class, Owner};
use crate::min_tree::NEVER;

/// A tenant may hold this multiple of the free memory. A client may hold as much as is free, except for watches.
const TENANT_FACTOR: usize = 3;

/// A client is modest if it holds at most 1/N of the free memory.
const MODEST_DIVISOR: usize = 4;

/// Replaces [`TENANT_FACTOR`] for a modest client, so that the large responses of its tenant leave room for it.
const MODEST_TENANT_FACTOR: usize = 7;

/// A client that holds no more than this neither queues nor counts against the limit of its tenant.
pub(crate) const SMALL_BYTES: usize = 16 << 10;

/// More than an account can have, but small enough that thresholds do not overflow.
const BEYOND_ANY_ACCOUNT_BYTES: usize = usize::MAX >> 4;

/// Identifies a charge in the ledger.
pub(crate) type EntryId = usize;

/// A request to grow a charge from `covered` to `bytes`, which is more.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resize {
    pub(crate) id: EntryId,
    pub(crate) class: Class,
    pub(crate) owner: Owner,
    pub(crate) covered: usize,
    pub(crate) bytes: usize,
}

/// The memory of one class that counts against the limit of each known owner.
#[derive(Debug, Default)]
pub(crate) struct Holdings {
    tenants: BTreeMap<u32, usize>,
    clients: BTreeMap<u32, usize>,
}

impl Holdings {
    /// Returns what a tenant holds, or `None` for the unknown tenant, which has no limit.
    pub(crate) fn of_tenant(&self, tenant: u32) -> Option<usize> {
        (tenant != 0).then(|| self.tenants.get(&tenant).copied().unwrap_or(0))
    }

    /// Returns the number of tenants that hold memory.
    pub(crate) fn tenant_count(&self) -> usize {
        self.tenants.len()
    }

    /// Records that a charge of `owner` has changed its size.
    pub(crate) fn change(&mut self, owner: Owner, before: usize, after: usize) {
        for (held, key) in [(&mut self.tenants, owner.tenant), (&mut self.clients, owner.client)] {
            match held.get(&key).unwrap_or(&0) + after {
                _ if key == 0 => {}
                total if total == before => _ = held.remove(&key),
                total => _ = held.insert(key, total - before),
            }
        }
    }

    pub(crate) fn demand(&self, resize: Resize) -> Demand {
        let client = resize.owner.client;
        let client_beside = (client != 0).then(|| self.clients.get(&client).unwrap_or(&0) - resize.covered);
        Demand { resize, client_beside }
    }
}

/// A [`Resize`] together with the holdings of its client. Its methods take the tenant's from [`Holdings::of_tenant`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    pub(crate) resize: Resize,
    /// What the client holds in its other charges of the class, or `None` for the unknown client.
    client_beside: Option<usize>,
}

/// Returns the threshold of the tenant's limit for a modest client with this [`Demand::tenant_growth`].
pub(crate) fn modest_tenant_threshold(growth: usize, tenant_held: Option<usize>) -> usize {
    match growth {
        0 | NEVER => growth,
        _ => growth + tenant_held.map_or(0, |held| (held + growth).div_ceil(MODEST_TENANT_FACTOR)),
    }
}

impl Demand {
    /// Returns a demand whose client is at its limit whatever it holds and whatever is free.
    pub(crate) fn at_client_limit(resize: Resize) -> Self {
        Self { resize, client_beside: Some(BEYOND_ANY_ACCOUNT_BYTES) }
    }

    pub(crate) fn growth(&self) -> usize {
        self.resize.bytes - self.resize.covered
    }

    /// Returns the growth that is checked against the tenant's limit, which is 0 for a small client.
    pub(crate) fn tenant_growth(&self) -> usize {
        if self.is_small() { 0 } else { self.growth() }
    }

    pub(crate) fn is_small(&self) -> bool {
        self.client_beside.is_some_and(|held| held + self.resize.bytes <= SMALL_BYTES)
    }

    /// A new charge can instead wait for its client to release other charges. A client that has stopped reading thus
    /// does not take the overdraft too.
    pub(crate) fn needs_overdraft(&self) -> bool {
        self.resize.covered > 0 || self.client_beside.is_none_or(|held| held == 0)
    }

    /// Returns the threshold of all limits together.
    pub(crate) fn threshold(&self, tenant_held: Option<usize>) -> usize {
        let growth = self.growth();
        let tenant = growth + tenant_held.map_or(0, |held| (held + growth).div_ceil(TENANT_FACTOR));
        let as_modest = self.modest_threshold().max(modest_tenant_threshold(self.tenant_growth(), tenant_held));
        self.client_threshold().max(tenant).min(as_modest)
    }

    /// Returns the threshold of the client's limit alone.
    pub(crate) fn client_threshold(&self) -> usize {
        self.growth() + self.client_reserve()
    }

    /// Returns the free memory from which the client is modest, or [`NEVER`]. A small client is modest once it fits.
    pub(crate) fn modest_threshold(&self) -> usize {
        match self.client_beside {
            Some(_) if self.is_small() => self.growth(),
            Some(held) => self.growth() + (held + self.resize.bytes) * MODEST_DIVISOR,
            None => NEVER,
        }
    }

    /// Returns the holdings of the tenant from which its limit is at least as strict as the client's, or [`NEVER`].
    pub(crate) fn tenant_bound_from(&self) -> usize {
        if self.is_small() { NEVER } else { (self.client_reserve() * TENANT_FACTOR).saturating_sub(self.growth()) }
    }

    /// Returns the memory that the client must leave free. Its only charge has no limit.
    fn client_reserve(&self) -> usize {
        let Some(held) = self.client_beside.filter(|held| *held > 0 && !self.is_small()) else { return 0 };
        let total = held + self.resize.bytes;
        // A program opens all its watches on one connection, and a watch that does not fit cannot wait.
        if self.resize.class == Class::Watches { total.div_ceil(TENANT_FACTOR) } else { total }
    }
}
