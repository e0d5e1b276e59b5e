//! Half-open key ranges `[start, end)`, such as the range of encoded keys that a shard owns.
//!
//! Invariants: `start < end`, or `end` is empty, which means no upper bound.

use std::fmt;

use bytes::Bytes;

/// A half-open range of encoded keys; an empty end has no upper bound.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct KeyRange {
    start: Bytes,
    end: Bytes,
}

impl KeyRange {
    /// Creates a range. Returns `None` if it would be empty.
    #[must_use]
    pub fn new(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Option<Self> {
        let start = start.into();
        let end = end.into();
        (end.is_empty() || start < end).then_some(Self { start, end })
    }

    /// Returns the range of all keys.
    #[must_use]
    pub fn all() -> Self {
        Self { start: Bytes::new(), end: Bytes::new() }
    }

    /// Returns the inclusive lower bound.
    #[must_use]
    pub fn start(&self) -> &Bytes {
        &self.start
    }

    /// Returns the exclusive upper bound, which is empty if there is none.
    #[must_use]
    pub fn end(&self) -> &Bytes {
        &self.end
    }

    /// Whether the key lies in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && (self.end.is_empty() || key < self.end)
    }

    /// Returns the overlap of two ranges, or `None` if they are disjoint.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let start = Bytes::clone((&self.start).max(&other.start));
        let end = match (self.end.is_empty(), other.end.is_empty()) {
            (true, _) => other.end.clone(),
            (false, true) => self.end.clone(),
            (false, false) => Bytes::clone((&self.end).min(&other.end)),
        };
        Self::new(start, end)
    }

    /// Whether all of `other` lies in this range.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.intersection(other).as_ref() == Some(other)
    }
}

impl fmt::Debug for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}, ", self.start.escape_ascii())?;
        if self.end.is_empty() { f.write_str("∞)") } else { write!(f, "{})", self.end.escape_ascii()) }
    }
}
