//! HyperLogLog arithmetic: hashes elements to registers, and estimates the cardinality from the registers.
//!
//! Uses the improved estimator of Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog sketches" (2017).

use super::sketch::REGISTERS;

/// The bits of a hash that do not choose the register.
const SPARE_BITS: u32 = 64 - REGISTERS.ilog2();

/// Returns an element's register, and the value to which that register must be raised.
pub(super) fn observe(element: &[u8]) -> (usize, u8) {
    let hash = murmur(element);
    (hash as usize % REGISTERS, (hash >> REGISTERS.ilog2()).trailing_zeros().min(SPARE_BITS) as u8 + 1)
}

/// Austin Appleby's MurmurHash64A, with the seed that Redis uses.
fn murmur(bytes: &[u8]) -> u64 {
    const SEED: u64 = 0xadc8_3b19;
    let times = |number: u64| number.wrapping_mul(0xc6a4_a793_5bd1_e995);
    let fold = |number: u64| number ^ number >> 47;
    let (words, rest) = bytes.as_chunks();
    let mix = |hash, word: &[u8; 8]| times(hash ^ times(fold(times(u64::from_le_bytes(*word)))));
    let mut hash = words.iter().fold(SEED ^ times(bytes.len() as u64), mix);
    if !rest.is_empty() {
        hash = times(hash ^ rest.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte)));
    }
    fold(times(fold(hash)))
}

/// Estimates the number of distinct elements.
pub(super) fn count(registers: &[u8]) -> u64 {
    let mut histogram = [0_u32; 64];
    for value in registers {
        histogram.get_mut(usize::from(*value)).into_iter().for_each(|count| *count += 1);
    }
    let all = REGISTERS as f64;
    let with = |value: u32| histogram.get(value as usize).map_or(0.0, |count| f64::from(*count));
    let full = all * tau((all - with(SPARE_BITS + 1)) / all);
    let sum = (1..=SPARE_BITS).rev().fold(full, |sum, value| (sum + with(value)) * 0.5) + all * sigma(with(0) / all);
    (0.5 / std::f64::consts::LN_2 * all * all / sum).round() as u64
}

/// Corrects for the share of registers that are 0.
fn sigma(mut share: f64) -> f64 {
    if share == 1.0 {
        return f64::INFINITY;
    }
    let mut sum = share;
    let mut before = f64::NAN;
    let mut weight = 1.0;
    while sum != before {
        share *= share;
        (before, sum, weight) = (sum, sum + share * weight, weight * 2.0);
    }
    sum
}

/// Corrects for the share of registers that are not full.
fn tau(mut share: f64) -> f64 {
    if share == 0.0 || share == 1.0 {
        return 0.0;
    }
    let mut sum = 1.0 - share;
    let mut before = f64::NAN;
    let mut weight = 0.5;
    while sum != before {
        share = share.sqrt();
        (before, sum, weight) = (sum, sum - (1.0 - share).powi(2) * weight, weight * 0.5);
    }
    sum / 3.0
}
