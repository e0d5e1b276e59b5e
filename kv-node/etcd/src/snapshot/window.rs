//! Sorts a store's leases and key names in bounded memory, by multi-pass selection. No I/O.
//!
//! Each pass offers all records. The window keeps the smallest that earlier passes have not taken, as many as fit.
//!
//! Invariants: the passes yield every distinct record once and in order, however the memory limit changes.

use std::collections::BTreeSet;

/// The memory of a record beyond its key, in a half-full B-tree and with the allocator's rounding.
pub(super) const RECORD_OVERHEAD_BYTES: usize = 2 * size_of::<Record>() + 16;

/// An item of the file, in the file's order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Record {
    Lease { id: u64, ttl: i64 },
    Key { revision: i64, key: Box<[u8]> },
}

impl Record {
    fn bytes(&self) -> usize {
        match self {
            Self::Lease { .. } => RECORD_OVERHEAD_BYTES,
            Self::Key { key, .. } => RECORD_OVERHEAD_BYTES + key.len(),
        }
    }
}

/// The records of one pass.
#[derive(Default)]
pub(super) struct Window {
    records: BTreeSet<Record>,
    bytes: usize,
    /// Smaller records belong to earlier passes.
    start: Option<Record>,
    /// The smallest record that is left to later passes.
    end: Option<Record>,
}

impl Window {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_first_pass(&self) -> bool {
        self.start.is_none()
    }

    /// Returns whether earlier passes have taken all leases.
    pub(super) fn is_past_leases(&self) -> bool {
        matches!(self.start, Some(Record::Key { .. }))
    }

    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        self.records.iter()
    }

    pub(super) fn offer(&mut self, record: Record) {
        let bytes = record.bytes();
        if self.start.as_ref().is_none_or(|start| record >= *start)
            && self.end.as_ref().is_none_or(|end| record < *end)
            && self.records.insert(record)
        {
            self.bytes += bytes;
        }
    }

    /// Leaves the largest records to later passes. Any one record must fit.
    pub(super) fn shrink_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max
            && let Some(last) = self.records.pop_last()
        {
            self.bytes -= last.bytes();
            self.end = Some(last);
        }
    }

    pub(super) fn pop(&mut self) -> Option<Record> {
        self.records.pop_first().inspect(|first| self.bytes -= first.bytes())
    }

    /// Forgets the records of the current pass, so that it can begin again.
    pub(super) fn restart(&mut self) {
        *self = Self { start: self.start.take(), ..Self::default() };
    }

    /// Moves an empty window to the remaining records. Returns false if there are none.
    pub(super) fn advance(&mut self) -> bool {
        self.start = self.end.take();
        self.start.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passes_yield_each_record_once_and_in_order_while_the_limit_changes() {
        let keys = (0..=255).map(|key| Record::Key { revision: i64::from(key % 3), key: [key].into() });
        let mut all: Vec<_> = keys.chain([7, u64::MAX, 7].map(|id| Record::Lease { id, ttl: 1 })).collect();
        let mut window = Window::default();
        let mut limits = [9, 40, 5, 20].map(|records| records * RECORD_OVERHEAD_BYTES).into_iter().cycle();
        let mut sorted = Vec::new();
        while sorted.is_empty() || window.advance() {
            for (page, limit) in all.chunks(10).zip(&mut limits) {
                page.iter().for_each(|record| window.offer(record.clone()));
                window.shrink_to(limit);
                assert!(window.bytes() <= limit);
            }
            sorted.extend(std::iter::from_fn(|| window.pop()));
        }
        all.sort();
        all.dedup();
        assert_eq!((sorted, window.bytes()), (all, 0));
    }
}
