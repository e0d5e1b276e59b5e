//! Decodes Redis's compact encodings for small collections: listpack, ziplist, intset and zipmap. Elements are slices
//! of the input, or decimal text for integers.
//!
//! Invariant: malformed input returns `None`.
//!
//! Not here: which value type uses which encoding (value).

use bytes::{Buf as _, Bytes};

use super::input::decimal;

/// The terminator of every encoding except [`intset`].
const END: u8 = 0xff;
/// The most elements of one compact collection, since two bytes decode to tens of bytes of memory. By default, Redis
/// changes to another encoding at a few hundred or thousand.
const ELEMENTS_MAX: usize = 1 << 21;

/// Decodes a listpack (Redis 7 and later). Each element is followed by its length, for backward traversal.
pub(super) fn listpack(mut packed: Bytes) -> Option<Vec<Bytes>> {
    // Skip the byte length and the element count, which saturates and so is unreliable.
    take(&mut packed, 6)?;
    let mut elements = Vec::new();
    while elements.len() <= ELEMENTS_MAX {
        let before = packed.len();
        let first = packed.try_get_u8().ok()?;
        if first == END {
            return packed.is_empty().then_some(elements);
        }
        elements.push(listpack_element(first, &mut packed)?);
        let bytes_behind = match before - packed.len() {
            0..=0x7f => 1,
            0x80..=0x3fff => 2,
            0x4000..=0x1f_ffff => 3,
            0x20_0000..=0xfff_ffff => 4,
            _ => 5,
        };
        // Redis 7.0 puts a zero before the largest length of each width, such as 16,383; Redis 8.8 and Valkey 9.1 do
        // not.
        let padding = usize::from(packed.first() == Some(&0));
        take(&mut packed, bytes_behind + padding)?;
    }
    None
}

fn listpack_element(first: u8, packed: &mut Bytes) -> Option<Bytes> {
    let low = |bits: u32| usize::from(first) & ((1 << bits) - 1);
    Some(match first {
        0..=0x7f => decimal(first),
        0x80..=0xbf => take(packed, low(6))?,
        0xc0..=0xdf => {
            // A 13-bit signed integer.
            let number = (low(5) << 8 | usize::from(packed.try_get_u8().ok()?)) as i64;
            decimal(if number < 1 << 12 { number } else { number - (1 << 13) })
        }
        0xe0..=0xef => {
            let length = low(4) << 8 | usize::from(packed.try_get_u8().ok()?);
            take(packed, length)?
        }
        0xf0 => {
            let length = packed.try_get_u32_le().ok()?;
            take(packed, length as usize)?
        }
        0xf1 => signed(packed, 2)?,
        0xf2 => signed(packed, 3)?,
        0xf3 => signed(packed, 4)?,
        0xf4 => signed(packed, 8)?,
        _ => return None,
    })
}

/// Decodes a ziplist (before Redis 7). Each element starts with the previous element's length.
pub(super) fn ziplist(mut packed: Bytes) -> Option<Vec<Bytes>> {
    // Skip the byte length, the tail offset and the saturating element count.
    take(&mut packed, 10)?;
    let mut elements = Vec::new();
    while elements.len() <= ELEMENTS_MAX {
        match packed.try_get_u8().ok()? {
            END => return packed.is_empty().then_some(elements),
            // The length takes four more bytes.
            254 => drop(take(&mut packed, 4)?),
            _ => {}
        }
        elements.push(ziplist_element(&mut packed)?);
    }
    None
}

fn ziplist_element(packed: &mut Bytes) -> Option<Bytes> {
    let first = packed.try_get_u8().ok()?;
    let low = usize::from(first & 0x3f);
    Some(match first {
        0..=0x3f => take(packed, low)?,
        0x40..=0x7f => {
            let length = low << 8 | usize::from(packed.try_get_u8().ok()?);
            take(packed, length)?
        }
        0x80 => {
            let length = packed.try_get_u32().ok()?;
            take(packed, length as usize)?
        }
        0xc0 => signed(packed, 2)?,
        0xd0 => signed(packed, 4)?,
        0xe0 => signed(packed, 8)?,
        0xf0 => signed(packed, 3)?,
        0xfe => decimal(packed.try_get_i8().ok()?),
        // The numbers from 0 to 12.
        0xf1..=0xfd => decimal((first & 0x0f) - 1),
        _ => return None,
    })
}

/// Decodes an intset, an array of fixed-width integers.
pub(super) fn intset(mut packed: Bytes) -> Option<Vec<Bytes>> {
    let width = packed.try_get_u32_le().ok()? as usize;
    let count = packed.try_get_u32_le().ok()? as usize;
    if count > ELEMENTS_MAX || !matches!(width, 2 | 4 | 8) || width.checked_mul(count)? != packed.len() {
        return None;
    }
    (0..count).map(|_| signed(&mut packed, width)).collect()
}

/// Decodes a zipmap, the hash encoding before Redis 2.6. Values may be followed by padding.
pub(super) fn zipmap(mut packed: Bytes) -> Option<Vec<Bytes>> {
    // Skip the saturating pair count.
    take(&mut packed, 1)?;
    let mut elements = Vec::new();
    while elements.len() <= ELEMENTS_MAX {
        let first = packed.try_get_u8().ok()?;
        if first == END {
            return packed.is_empty().then_some(elements);
        }
        let length = zipmap_length(first, &mut packed)?;
        elements.push(take(&mut packed, length)?);

        let first = packed.try_get_u8().ok()?;
        let length = zipmap_length(first, &mut packed)?;
        let unused = packed.try_get_u8().ok()?;
        elements.push(take(&mut packed, length)?);
        take(&mut packed, unused.into())?;
    }
    None
}

fn zipmap_length(first: u8, packed: &mut Bytes) -> Option<usize> {
    match first {
        END => None,
        254 => Some(packed.try_get_u32_le().ok()? as usize),
        _ => Some(first.into()),
    }
}

/// Reads a little-endian signed integer of one to eight bytes.
fn signed(packed: &mut Bytes, width: usize) -> Option<Bytes> {
    let number = packed.try_get_uint_le(width).ok()?;
    // `try_get_int_le` does not sign-extend.
    let empty_bits = 64 - 8 * width;
    Some(decimal((number << empty_bits) as i64 >> empty_bits))
}

fn take(packed: &mut Bytes, count: usize) -> Option<Bytes> {
    (count <= packed.len()).then(|| packed.split_to(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(elements: Option<Vec<Bytes>>) -> Vec<String> {
        let elements = elements.expect("the layout is right");
        elements.iter().map(|element| String::from_utf8_lossy(element).into_owned()).collect()
    }

    #[test]
    fn a_listpack_of_numbers_and_strings() {
        let elements = [
            &[0x7f, 1][..],
            &[0x82, b'a', b'b', 3],
            &[0xdf, 0xff, 2],
            &[0xcf, 0xff, 2],
            &[0xe0, 1, b'c', 3],
            &[0xf0, 1, 0, 0, 0, b'd', 6],
            &[0xf1, 0, 0x80, 3],
            &[0xf2, 0, 0, 0x80, 4],
            &[0xf3, 0, 0, 0, 0x80, 5],
            &[0xf4, 0, 0, 0, 0, 0, 0, 0, 0x80, 9],
        ];
        let packed = [&[0; 6][..], &elements.concat(), &[END]].concat();
        let expected =
            ["127", "ab", "-1", "4095", "c", "d", "-32768", "-8388608", "-2147483648", "-9223372036854775808"];
        assert_eq!(texts(listpack(packed.into())), expected);
    }

    #[test]
    fn a_listpack_element_of_16383_bytes_is_read_with_either_length_encoding() {
        let text = "x".repeat(16_378);
        for length in [&[0x7f, 0xff][..], &[0, 0xff, 0xff]] {
            let packed = [&[0; 6][..], &[0xf0, 0xfa, 0x3f, 0, 0], text.as_bytes(), length, &[7, 1, END]].concat();
            assert_eq!(texts(listpack(packed.into())), [text.as_str(), "7"]);
        }
    }

    #[test]
    fn a_ziplist_of_numbers_and_strings() {
        let elements = [
            &[0, 2, b'a', b'b'][..],
            &[4, 0x40, 1, b'c'],
            &[254, 4, 0, 0, 0, 0x80, 0, 0, 0, 1, b'd'],
            &[11, 0xc0, 0, 0x80],
            &[4, 0xd0, 0, 0, 0, 0x80],
            &[6, 0xe0, 0, 0, 0, 0, 0, 0, 0, 0x80],
            &[10, 0xf0, 0, 0, 0x80],
            &[5, 0xfe, 0x80],
            &[3, 0xf1],
            &[2, 0xfd],
        ];
        let packed = [&[0; 10][..], &elements.concat(), &[END]].concat();
        let expected = ["ab", "c", "d", "-32768", "-2147483648", "-9223372036854775808", "-8388608", "-128", "0", "12"];
        assert_eq!(texts(ziplist(packed.into())), expected);
    }

    #[test]
    fn an_intset_of_each_width() {
        assert_eq!(texts(intset(Bytes::from_static(&[2, 0, 0, 0, 2, 0, 0, 0, 0xff, 0xff, 1, 0]))), ["-1", "1"]);
        assert_eq!(texts(intset(Bytes::from_static(&[4, 0, 0, 0, 1, 0, 0, 0, 0, 0, 1, 0]))), ["65536"]);
        assert_eq!(
            texts(intset(Bytes::from_static(&[8, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0]))),
            ["4294967296"]
        );
        assert_eq!(intset(Bytes::from_static(&[8, 0, 0, 0, 255, 255, 255, 255])), None);
    }

    #[test]
    fn a_zipmap_with_unused_bytes_and_a_long_value() {
        let long = [&[254, 0, 1, 0, 0, 0][..], &[b'x'; 256]].concat();
        let packed = [&[2, 1, b'a', 1, 2, b'b', 0, 0, 1, b'c'][..], &long, &[END]].concat();
        assert_eq!(texts(zipmap(packed.into())), ["a", "b", "c", &"x".repeat(256)]);
    }

    #[test]
    fn a_layout_that_ends_early_is_refused() {
        let whole = [&[0; 6][..], &[0x82, b'a', b'b', 3], &[END]].concat();
        for length in 0..whole.len() {
            assert_eq!(listpack(Bytes::copy_from_slice(&whole[..length])), None);
        }
    }
}
