//! The results of a batch's adds, in the form that sessions store and that participants send to their coordinator.
//!
//! Each sum carries its operation's index in the client's batch. A retry therefore finds its results however splits and
//! merges have divided the batch since.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::admin_command::bincode_config;

/// A sequence of encoded pairs: an operation's index, and the value that it stored, which may be encrypted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sums(pub Bytes);

impl Sums {
    /// Iterates over the pairs. Stops at bytes that are not a pair.
    pub fn iter(&self) -> impl Iterator<Item = (u32, &[u8])> {
        let mut rest: &[u8] = &self.0;
        std::iter::from_fn(move || {
            let (pair, read) = bincode::borrow_decode_from_slice(rest, bincode_config()).ok()?;
            rest = rest.get(read..)?;
            Some(pair)
        })
    }

    /// Combines the sums of two parts of one batch, which may overlap.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        self.iter().chain(other.iter()).collect::<BTreeMap<_, _>>().into_iter().collect()
    }
}

impl<'a> FromIterator<(u32, &'a [u8])> for Sums {
    fn from_iter<I: IntoIterator<Item = (u32, &'a [u8])>>(pairs: I) -> Self {
        let mut bytes = Vec::new();
        for pair in pairs {
            bincode::encode_into_std_write(pair, &mut bytes, bincode_config())
                .expect("encoding into a Vec cannot fail");
        }
        Self(bytes.into())
    }
}
