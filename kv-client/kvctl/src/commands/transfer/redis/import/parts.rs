//! Splits large Redis commands, such as an RPUSH of many elements, into parts that each fit in one request.

use bytes::Bytes;

use crate::commands::data::redis::replies::Words;

/// Maximum arguments per request. Each may change a row in two trees, and up to 4,096 rows take one commit.
pub(super) const WORDS_MAX: usize = 1500;
/// Maximum bytes per request. Up to 4 MiB of changes take one commit, and each changed page counts in full.
pub(super) const BYTES_MAX: usize = 1 << 20;
/// Maximum elements per part. Small parts let the writer halve a batch that is too large.
pub(super) const ELEMENTS_MAX: usize = 128;

pub(super) fn bytes_of(words: &[Bytes]) -> usize {
    words.iter().map(Bytes::len).sum()
}

/// Splits a command into an equivalent sequence of smaller ones. Its name must be in upper case.
pub(super) fn split_command(mut words: Words) -> Vec<Words> {
    let is_small = words.len() <= ELEMENTS_MAX && bytes_of(&words) <= BYTES_MAX;
    let Some((head, width)) = shape(&words).filter(|(head, _)| !is_small && *head < words.len()) else {
        return vec![words];
    };
    let elements = words.split_off(head);
    let mut parts = Vec::<Words>::new();
    let mut count = 0;
    let mut bytes = 0;
    for element in elements.chunks(width) {
        (count, bytes) = (count + 1, bytes + bytes_of(element));
        match parts.last_mut().filter(|_| count <= ELEMENTS_MAX && bytes <= BYTES_MAX) {
            Some(part) => part.extend_from_slice(element),
            None => {
                (count, bytes) = (1, bytes_of(element));
                parts.push([&words, element].concat());
            }
        }
    }
    parts
}

/// Returns the number of leading words that each part repeats, and the number of words per element.
fn shape(words: &[Bytes]) -> Option<(usize, usize)> {
    let is_option =
        |word: &&Bytes| ["NX", "XX", "GT", "LT", "CH"].iter().any(|known| word.eq_ignore_ascii_case(known.as_bytes()));
    match &**words.first()? {
        b"DEL" | b"UNLINK" => Some((1, 1)),
        b"MSET" => Some((1, 2)),
        b"RPUSH" | b"LPUSH" | b"RPUSHX" | b"LPUSHX" | b"SADD" | b"SREM" | b"HDEL" | b"ZREM" | b"XDEL" | b"PFADD" => {
            Some((2, 1))
        }
        b"HSET" | b"HMSET" => Some((2, 2)),
        b"XACK" => Some((3, 1)),
        b"ZADD" => Some((2 + words.iter().skip(2).take_while(is_option).count(), 2)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::data::redis::replies::words;

    #[test]
    fn each_part_repeats_the_options_and_keeps_pairs_together() {
        let head = words!["ZADD", "z", "gt"];
        let pairs = (0..300).flat_map(|at| words![at.to_string(), "member"]);
        let whole: Words = head.iter().cloned().chain(pairs).collect();
        let parts = split_command(whole.clone());
        assert_eq!(parts.iter().map(Vec::len).collect::<Vec<_>>(), [259, 259, 91]);
        assert!(parts.iter().all(|part| part.starts_with(&head)));
        assert_eq!(parts.iter().flat_map(|part| &part[3..]).collect::<Vec<_>>(), whole[3..].iter().collect::<Vec<_>>());
    }

    #[test]
    fn large_elements_go_alone() {
        let large = vec![0; BYTES_MAX - 100];
        assert_eq!(split_command(words!["RPUSH", "l", large, large, "small"]).len(), 2);
    }
}
