//! The HyperLogLog encoding, which is byte-compatible with Redis.
//!
//! The 16-byte header holds `HYLL`, the encoding, three unused bytes, and a cached count whose highest bit marks it as
//! stale. The dense encoding uses six bits per register, least significant bit first. The sparse encoding is
//! run-length: `00llllll` and `01llllll llllllll` are runs of zeros, and `1vvvvvll` is a run of one value. Lengths and
//! values are stored minus one.

use bytes::Bytes;

use crate::errors::{CommandError, Result, error};

pub(super) const REGISTERS: usize = 1 << 14;

const MAGIC: &[u8] = b"HYLL";
const HEADER_BYTES: usize = 16;
const DENSE_BYTES: usize = REGISTERS * 6 / 8;
/// The size limit of the sparse encoding, including the header: Redis's default `hll-sparse-max-bytes`.
const SPARSE_BYTES_MAX: usize = 3000;
const SPARSE_VALUE_MAX: u8 = 32;
const STALE: u64 = 1 << 63;
const CORRUPT: CommandError = error("INVALIDOBJ Corrupted HLL object detected");

/// Consecutive registers with the same value in the sparse encoding.
#[derive(Clone, Copy)]
struct Run {
    value: u8,
    length: usize,
    bytes: usize,
}

impl Run {
    fn at(body: &[u8], at: usize) -> Option<Self> {
        let (value, less_one, bytes) = match *body.get(at..)? {
            [first @ 0x80..=0xff, ..] => ((first >> 2 & 31) + 1, usize::from(first & 3), 1),
            [first @ 0..=0x3f, ..] => (0, usize::from(first), 1),
            [first, second, ..] => (0, usize::from(u16::from_be_bytes([first & 0x3f, second])), 2),
            _ => return None,
        };
        Some(Self { value, length: less_one + 1, bytes })
    }

    fn write(value: u8, length: usize, out: &mut Vec<u8>) {
        match (value, length.checked_sub(1)) {
            (_, None) => {}
            (0, Some(less_one @ 0..64)) => out.push(less_one as u8),
            (0, Some(less_one)) => out.extend((0x4000 | less_one as u16).to_be_bytes()),
            (_, Some(less_one)) => out.push(0x80 | (value - 1) << 2 | less_one as u8),
        }
    }
}

/// A HyperLogLog in the dense or the sparse encoding.
pub(super) struct Sketch {
    is_dense: bool,
    count: u64,
    body: Vec<u8>,
}

impl Default for Sketch {
    fn default() -> Self {
        let mut body = Vec::new();
        Run::write(0, REGISTERS, &mut body);
        Self { is_dense: false, count: 0, body }
    }
}

impl Sketch {
    pub(super) fn decode(string: &[u8]) -> Result<Self> {
        match string.strip_prefix(MAGIC).and_then(|rest| rest.split_first_chunk::<12>()) {
            Some((&[encoding @ (0 | 1), _, _, _, count @ ..], body)) if encoding == 1 || body.len() == DENSE_BYTES => {
                Ok(Self { is_dense: encoding == 0, count: u64::from_le_bytes(count), body: body.to_vec() })
            }
            _ => Err(error("WRONGTYPE Key is not a valid HyperLogLog string value.")),
        }
    }

    /// Serializes the sketch, with its cached count marked as stale.
    pub(super) fn encode(&self) -> Bytes {
        [MAGIC, &[u8::from(!self.is_dense), 0, 0, 0], &(self.count | STALE).to_le_bytes(), &self.body].concat().into()
    }

    pub(super) fn is_dense(&self) -> bool {
        self.is_dense
    }

    /// Returns the cached count, if the sketch came from a Redis server with a valid one.
    pub(super) fn cached(&self) -> Option<u64> {
        (self.count & STALE == 0).then_some(self.count)
    }

    /// Raises each of `registers` to at least this sketch's value.
    pub(super) fn merge_into(&self, registers: &mut [u8]) -> Result<()> {
        if self.is_dense {
            for (four, &[low, middle, high]) in registers.chunks_mut(4).zip(self.body.as_chunks().0) {
                let bits = u32::from_le_bytes([low, middle, high, 0]);
                four.iter_mut()
                    .zip([0, 6, 12, 18])
                    .for_each(|(one, shift)| *one = (*one).max((bits >> shift) as u8 & 63));
            }
            return Ok(());
        }
        let mut at = 0;
        let mut rest = registers;
        while let Some(run) = Run::at(&self.body, at) {
            rest.split_off_mut(..run.length).ok_or(CORRUPT)?.iter_mut().for_each(|one| *one = run.value.max(*one));
            at += run.bytes;
        }
        if rest.is_empty() && at == self.body.len() { Ok(()) } else { Err(CORRUPT) }
    }

    pub(super) fn make_dense(&mut self) -> Result<()> {
        let mut registers = vec![0; REGISTERS];
        self.merge_into(&mut registers)?;
        let packed = |four: &[u8]| four.iter().rev().fold(0, |bits, one| bits << 6 | u32::from(*one)).to_le_bytes();
        self.body = registers.chunks(4).flat_map(|four| packed(four).into_iter().take(3)).collect();
        self.is_dense = true;
        Ok(())
    }

    /// Raises a register to at least `value`, and returns whether it changed.
    pub(super) fn raise(&mut self, register: usize, value: u8) -> Result<bool> {
        if !self.is_dense {
            if let Some(is_raised) = self.raise_sparse(register, value)? {
                return Ok(is_raised);
            }
            self.make_dense()?;
        }
        let [low, middle, high] = self.body.as_chunks_mut().0.get_mut(register / 4).ok_or(CORRUPT)?;
        let bits = u32::from_le_bytes([*low, *middle, *high, 0]);
        let shift = register % 4 * 6;
        let more = u32::from(value).saturating_sub(bits >> shift & 63);
        [*low, *middle, *high, _] = (bits + (more << shift)).to_le_bytes();
        Ok(more > 0)
    }

    /// Raises a register in the sparse encoding. Returns `None` if the sketch must become dense.
    fn raise_sparse(&mut self, register: usize, value: u8) -> Result<Option<bool>> {
        if value > SPARSE_VALUE_MAX {
            return Ok(None);
        }
        let mut previous = 0;
        let mut at = 0;
        let mut before = register;
        let run = loop {
            let run = Run::at(&self.body, at).ok_or(CORRUPT)?;
            let Some(beyond) = before.checked_sub(run.length) else { break run };
            (previous, at, before) = (at, at + run.bytes, beyond);
        };
        if run.value >= value {
            return Ok(Some(false));
        }
        let mut parts = Vec::new();
        for (value, length) in [(run.value, before), (value, 1), (run.value, run.length - before - 1)] {
            Run::write(value, length, &mut parts);
        }
        if parts.len() > run.bytes && HEADER_BYTES + self.body.len() + parts.len() - run.bytes > SPARSE_BYTES_MAX {
            return Ok(None);
        }
        self.body.splice(at..at + run.bytes, parts);
        self.join(previous);
        Ok(Some(true))
    }

    /// Merges adjacent runs of the same value among the five runs that an update can affect.
    fn join(&mut self, mut at: usize) {
        for _ in 0..5 {
            let Some(run) = Run::at(&self.body, at) else { return };
            let fits = |next: &Run| run.value > 0 && next.value == run.value && run.length + next.length <= 4;
            if let Some(next) = Run::at(&self.body, at + run.bytes).filter(fits) {
                let mut joined = Vec::new();
                Run::write(run.value, run.length + next.length, &mut joined);
                self.body.splice(at..at + 2, joined);
            } else {
                at += run.bytes;
            }
        }
    }
}
