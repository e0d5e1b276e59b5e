//! The account that a node's tasks share, and the charges that they hold.
//!
//! Invariants: dropping a [`Charge`] releases all of it and ends its wait; a small charge takes no lock and needs no
//! owner, until the small charges of its class fill a quarter of its guaranteed share.
//!
//! Not here: the limits (`limits`) and the order of waiters (`ledger`).

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::class::{Class, Owner};
use crate::ledger::Ledger;
use crate::limits::{EntryId, SMALL_BYTES};

/// Small charges bypass the ledger within 1/N of the guaranteed share of their class.
const SMALL_DIVISOR: usize = 4;

/// How long the account counts as contended after it has refused a charge.
const CONTENTION_PERIOD: Duration = Duration::from_secs(5);

/// A larger size is rounded down to this, so that sums cannot overflow.
const CHARGE_BYTES_MAX: usize = usize::MAX >> 16;

/// The memory account of a node. Clones share it.
#[derive(Clone, Debug)]
pub struct Account(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    capacity: usize,
    small: [SmallCharges; Class::ALL.len()],
    ledger: Mutex<Ledger>,
    last_refusal: Mutex<Option<Instant>>,
    /// The total size of all [`crate::Excess`] responses, up to a limit for each connection.
    excess_bytes: Arc<AtomicUsize>,
}

/// The charges of a class that are not in the ledger.
#[derive(Debug)]
struct SmallCharges {
    bytes: AtomicUsize,
    bytes_max: usize,
}

/// Memory that is reserved in an [`Account`] until this is dropped.
#[derive(Debug)]
pub struct Charge {
    account: Account,
    class: Class,
    owner: Owner,
    state: State,
    /// The size after the latest resize.
    bytes: usize,
    /// Unused while the charge is small.
    id: EntryId,
}

/// The state of a charge after its latest resize.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Among the [`SmallCharges`]. In all other states, the charge is in the ledger.
    Small,
    Covered,
    Overdrawn,
    /// The ledger may grant the memory at any time, so only the ledger knows the size.
    Queued,
}

impl Account {
    /// Creates an account of `capacity` bytes.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        let capacity = capacity.min(CHARGE_BYTES_MAX);
        let guaranteed = |class: Class| class.guaranteed_bytes(capacity);
        let small_bytes = |class| guaranteed(class) / SMALL_DIVISOR;
        let shared = capacity - Class::ALL.map(guaranteed).iter().sum::<usize>();
        Self(Arc::new(Shared {
            capacity,
            small: Class::ALL.map(|class| SmallCharges { bytes: AtomicUsize::new(0), bytes_max: small_bytes(class) }),
            ledger: Mutex::new(Ledger::new(shared, |class| guaranteed(class) - small_bytes(class))),
            last_refusal: Mutex::default(),
            excess_bytes: Arc::default(),
        }))
    }

    /// Returns the size of the account.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.0.capacity
    }

    /// Returns an empty charge.
    #[must_use]
    #[inline]
    pub fn charge(&self, class: Class, owner: Owner) -> Charge {
        Charge { account: self.clone(), class, owner, state: State::Small, bytes: 0, id: 0 }
    }

    /// Returns the total of a class's charges, including its overdraft.
    #[must_use]
    pub fn used(&self, class: Class) -> usize {
        self.small(class).bytes.load(Ordering::Relaxed) + self.0.ledger.lock().used(class)
    }

    /// Returns the number of charges that wait for memory.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.0.ledger.lock().waiting()
    }

    /// Returns whether a charge is waiting or was just refused. Stalled clients must then give up their memory.
    #[must_use]
    pub fn is_contended(&self) -> bool {
        let ledger = self.0.ledger.lock();
        Class::ALL.into_iter().any(|class| class.drops_slow_clients() && ledger.has_waiters(class))
            || self.0.last_refusal.lock().is_some_and(|at| at.elapsed() < CONTENTION_PERIOD)
    }

    /// Returns the size of the charge that has the overdraft of a class, if it belongs to this client, and otherwise 0.
    #[must_use]
    pub fn overdrawn_by(&self, class: Class, client: u32) -> usize {
        self.0.ledger.lock().overdrawn_by(class, client)
    }

    pub(crate) fn excess_bytes(&self) -> &Arc<AtomicUsize> {
        &self.0.excess_bytes
    }

    #[inline]
    #[expect(clippy::indexing_slicing, reason = "each class has an element")]
    fn small(&self, class: Class) -> &SmallCharges {
        &self.0.small[class as usize]
    }
}

impl Charge {
    /// Returns the reserved size.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        if self.state == State::Queued { self.account.0.ledger.lock().bytes(self.id) } else { self.bytes }
    }

    /// Returns the account of this charge.
    #[must_use]
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Returns whether this charge has the overdraft of its class.
    #[must_use]
    pub fn is_overdrawn(&self) -> bool {
        self.state == State::Overdrawn
            || (self.state == State::Queued && self.account.0.ledger.lock().is_overdrawn(self.id))
    }

    /// Resizes a small charge if that needs no owner. Otherwise the caller can look the owner up, and
    /// [set](Self::set_owner) it.
    #[must_use]
    #[inline]
    pub fn try_small(&mut self, bytes: usize) -> bool {
        let Self { state: State::Small, bytes: before, .. } = *self else { return false };
        let small = self.account.small(self.class);
        if bytes < before {
            small.bytes.fetch_sub(before - bytes, Ordering::Relaxed);
        } else if bytes > SMALL_BYTES {
            return false;
        } else if bytes > before {
            let more = bytes - before;
            if small.bytes.fetch_add(more, Ordering::Relaxed) + more > small.bytes_max {
                small.bytes.fetch_sub(more, Ordering::Relaxed);
                return false;
            }
        }
        self.bytes = bytes;
        true
    }

    /// Sets the owner of a charge that has only been small so far.
    pub fn set_owner(&mut self, owner: Owner) {
        self.owner = owner;
    }

    /// Resizes the charge if it fits now, or leaves it unchanged. A charge can always shrink.
    #[must_use]
    #[inline]
    pub fn try_resize(&mut self, bytes: usize) -> bool {
        self.try_small(bytes) || self.try_in_ledger(bytes, false)
    }

    /// Like [`Self::try_resize`], for memory that may not be needed. A refusal is no reason to drop slow clients.
    #[must_use]
    pub fn try_speculate(&mut self, bytes: usize) -> bool {
        self.try_small(bytes) || self.in_ledger(bytes, |ledger, id, bytes| ledger.try_resize(id, bytes, false))
    }

    /// Like [`Self::try_resize`], but may take the overdraft.
    #[must_use]
    #[inline]
    pub fn try_overdraw(&mut self, bytes: usize) -> bool {
        self.try_small(bytes) || self.try_in_ledger(bytes, true)
    }

    /// Resizes the charge whatever the limits. Use it to shrink, and for memory that exists and cannot be given up.
    #[inline]
    pub fn set(&mut self, bytes: usize) {
        if !self.try_small(bytes) {
            self.in_ledger(bytes, |ledger, id, bytes| ledger.force(id, bytes));
        }
    }

    /// Lets an empty charge get the overdraft, by reserving one byte. It would otherwise wait for the other charges of
    /// its client, which deadlocks if those are released only after this one.
    pub fn allow_overdraft(&mut self) {
        if self.bytes() == 0 {
            self.set(1);
        }
    }

    /// Resizes the charge, or queues it and wakes the task in its turn. It may get the overdraft. The charge stays in
    /// the queue until it gets its memory, or until it is resized in another way.
    pub fn poll_resize(&mut self, bytes: usize, context: &mut Context<'_>) -> Poll<()> {
        let resize_or_wait = |ledger: &mut Ledger, id, bytes| {
            let fits = ledger.try_resize(id, bytes, true);
            if !fits {
                ledger.wait(id, bytes, context.waker());
            }
            fits
        };
        if self.try_small(bytes) || self.in_ledger(bytes, resize_or_wait) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Waits for [`Self::poll_resize`]. After a cancelled wait, drop or [set](Self::set) the charge.
    pub async fn resize(&mut self, bytes: usize) {
        poll_fn(|context| self.poll_resize(bytes, context)).await;
    }

    /// Moves the reserved memory to a new charge, and leaves this one empty.
    #[must_use]
    pub fn take(&mut self) -> Self {
        let empty = self.account.charge(self.class, self.owner);
        std::mem::replace(self, empty)
    }

    fn try_in_ledger(&mut self, bytes: usize, may_overdraw: bool) -> bool {
        let fits = self.in_ledger(bytes, |ledger, id, bytes| ledger.try_resize(id, bytes, may_overdraw));
        if !fits && self.class.drops_slow_clients() {
            *self.account.0.last_refusal.lock() = Some(Instant::now());
        }
        fits
    }

    /// Moves a small charge to the ledger, and then changes it there.
    fn in_ledger<T>(&mut self, bytes: usize, change: impl FnOnce(&mut Ledger, EntryId, usize) -> T) -> T {
        let mut ledger = self.account.0.ledger.lock();
        if self.state == State::Small {
            self.id = ledger.open(self.class, self.owner);
            if self.bytes > 0 {
                self.account.small(self.class).bytes.fetch_sub(self.bytes, Ordering::Relaxed);
                ledger.force(self.id, self.bytes);
            }
        }
        let result = change(&mut ledger, self.id, bytes.min(CHARGE_BYTES_MAX));
        self.bytes = ledger.bytes(self.id);
        // A charge that has become empty, such as that of an idle connection, needs no lock for its next small size.
        self.state = if bytes == 0 {
            ledger.close(self.id);
            State::Small
        } else if ledger.is_waiting(self.id) {
            State::Queued
        } else if ledger.is_overdrawn(self.id) {
            State::Overdrawn
        } else {
            State::Covered
        };
        result
    }
}

impl Drop for Charge {
    #[inline]
    fn drop(&mut self) {
        if self.state != State::Small {
            self.account.0.ledger.lock().close(self.id);
        } else if self.bytes > 0 {
            self.account.small(self.class).bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}
