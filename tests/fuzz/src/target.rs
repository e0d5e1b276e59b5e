//! A fuzz target: a group of related parsers, of which the first byte of an input selects one.

use std::collections::BTreeSet;

use crate::support::{NUMBERS, SEPARATOR, Seeds, split};

/// The largest 64-bit integers: fixed-width, as a protobuf varint, in bincode and in RDB.
const BINARY_NUMBERS: [&[u8]; 5] = [
    &[0xff; 8],
    b"\x7f\xff\xff\xff\xff\xff\xff\xff",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    b"\xfd\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\x81\xff\xff\xff\xff\xff\xff\xff\xff",
];
/// Multi-byte characters, which expose slicing by byte offsets.
const CHARACTERS: [&str; 5] = ["é", "\u{a0}", "\u{feff}", "“", "😀"];

/// The check of one parser.
pub(crate) struct Parser {
    /// Returns `None` if the parser refuses the input, and panics if an invariant is violated.
    pub(crate) check: fn(&[u8]) -> Option<()>,
    /// Inputs that the parser accepts.
    pub(crate) seeds: fn() -> Seeds,
}

/// Parsers that share a corpus and a time budget.
pub struct Target {
    /// The name that scripts/fuzz takes.
    pub name: &'static str,
    pub(crate) parsers: &'static [Parser],
    /// Dictionary entries beyond the words of the seeds, separated by spaces.
    pub(crate) words: &'static str,
}

impl Target {
    /// Checks one input, and returns whether its parser accepted it.
    pub fn run(&self, input: &[u8]) -> bool {
        let Some((selector, input)) = input.split_first() else { return false };
        self.parsers.get(usize::from(*selector)).and_then(|parser| (parser.check)(input)).is_some()
    }

    /// Returns valid inputs for all parsers.
    pub fn seeds(&self) -> Seeds {
        let mut inputs = Vec::new();
        for (selector, parser) in (0..).zip(self.parsers) {
            inputs.extend((parser.seeds)().iter().map(|seed| [&[selector], &seed[..]].concat()));
        }
        inputs
    }

    /// Returns the byte strings that mutations insert: boundary values, and the keywords of the formats.
    pub fn dictionary(&self) -> Vec<Vec<u8>> {
        let seeds = self.seeds();
        // Binary fields may hold random salts, which would change the dictionary from run to run.
        let texts = seeds.iter().flat_map(|seed| split(seed)).filter(|field| field.is_ascii());
        let keywords = texts.flat_map(|field| field.split(|byte| !byte.is_ascii_alphabetic() && *byte != b'_'));
        let mut words: BTreeSet<&[u8]> = keywords.filter(|word| (3..=32).contains(&word.len())).collect();
        words.extend(self.words.split_whitespace().chain(NUMBERS.split(' ')).chain(CHARACTERS).map(str::as_bytes));
        words.extend(BINARY_NUMBERS);
        words.insert(SEPARATOR);
        words.into_iter().map(<[u8]>::to_vec).collect()
    }
}
