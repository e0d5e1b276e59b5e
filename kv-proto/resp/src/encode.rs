//! Serializes Redis replies and commands as RESP2 or RESP3.

use bytes::BytesMut;

use crate::reply::{Reply, double_text};

/// The protocol version of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// The default, until the client sends `HELLO 3`.
    #[default]
    Resp2,
    /// Adds maps, sets, doubles and pushes.
    Resp3,
}

impl Reply {
    /// Appends the encoded reply to `out`.
    pub fn encode(&self, protocol: Protocol, out: &mut BytesMut) {
        let is_3 = protocol == Protocol::Resp3;
        match self {
            Self::Null | Self::NullArray if is_3 => out.extend_from_slice(b"_\r\n"),
            Self::Null => out.extend_from_slice(b"$-1\r\n"),
            Self::NullArray => out.extend_from_slice(b"*-1\r\n"),
            Self::Status(text) => line(b'+', text, out),
            Self::Error(text) => line(b'-', text, out),
            Self::Integer(number) => head(b':', *number, out),
            Self::Bulk(bytes) => bulk(b'$', bytes, out),
            Self::Double(number) if is_3 => line(b',', &double_text(*number), out),
            Self::Double(number) => bulk(b'$', double_text(*number).as_bytes(), out),
            Self::Boolean(is_so) if is_3 => line(b'#', if *is_so { "t" } else { "f" }, out),
            Self::Boolean(is_so) => head(b':', u8::from(*is_so), out),
            Self::Set(items) if is_3 => list(b'~', items, protocol, out),
            Self::Array(items) | Self::Set(items) => list(b'*', items, protocol, out),
            Self::Map(all) | Self::NestedMap(all) if is_3 => pairs((b'%', all.len(), ""), all, protocol, out),
            Self::Pairs(all) if is_3 => pairs((b'*', all.len(), "*2\r\n"), all, protocol, out),
            Self::NestedMap(all) => pairs((b'*', all.len(), "*2\r\n"), all, protocol, out),
            Self::Map(all) | Self::Pairs(all) => pairs((b'*', 2 * all.len(), ""), all, protocol, out),
            Self::Text(text) if is_3 => bulk(b'=', format!("txt:{text}").as_bytes(), out),
            Self::Text(text) => bulk(b'$', text.as_bytes(), out),
        }
    }
}

/// Appends an out-of-band push, such as a pub/sub message.
pub fn encode_push(items: &[Reply], protocol: Protocol, out: &mut BytesMut) {
    list(push_kind(protocol), items, protocol, out);
}

/// Appends a push up to the data of its last item, a bulk string of `length` bytes. The data and CRLF must follow.
pub fn encode_push_head(before: &[Reply], length: usize, protocol: Protocol, out: &mut BytesMut) {
    head(push_kind(protocol), before.len() + 1, out);
    before.iter().for_each(|item| item.encode(protocol, out));
    head(b'$', length, out);
}

fn push_kind(protocol: Protocol) -> u8 {
    if protocol == Protocol::Resp3 { b'>' } else { b'*' }
}

/// Appends a command as a client sends it.
pub fn encode_command(words: &[impl AsRef<[u8]>], out: &mut BytesMut) {
    head(b'*', words.len(), out);
    words.iter().for_each(|word| bulk(b'$', word.as_ref(), out));
}

fn head(kind: u8, number: impl itoa::Integer, out: &mut BytesMut) {
    out.extend_from_slice(&[kind]);
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
    out.extend_from_slice(b"\r\n");
}

/// Appends a single-line reply. Line breaks become spaces, because the text may quote client input.
fn line(kind: u8, text: &str, out: &mut BytesMut) {
    out.extend_from_slice(&[kind]);
    out.extend_from_slice(text.as_bytes());
    let line_breaks = out.iter_mut().rev().take(text.len()).filter(|byte| matches!(byte, b'\r' | b'\n'));
    line_breaks.for_each(|byte| *byte = b' ');
    out.extend_from_slice(b"\r\n");
}

fn bulk(kind: u8, bytes: &[u8], out: &mut BytesMut) {
    head(kind, bytes.len(), out);
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

fn list(kind: u8, items: &[Reply], protocol: Protocol, out: &mut BytesMut) {
    head(kind, items.len(), out);
    items.iter().for_each(|item| item.encode(protocol, out));
}

fn pairs((kind, count, each): (u8, usize, &str), all: &[(Reply, Reply)], protocol: Protocol, out: &mut BytesMut) {
    head(kind, count, out);
    for (key, value) in all {
        out.extend_from_slice(each.as_bytes());
        key.encode(protocol, out);
        value.encode(protocol, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_resp_version_has_its_own_encoding() {
        let pair = || vec![("a".into(), 1.5.into())];
        for (reply, two, three) in [
            (Reply::NullArray, "*-1 ", "_ "),
            (Reply::Map(pair()), "*2 $1 a $3 1.5 ", "%1 $1 a ,1.5 "),
            (Reply::Pairs(pair()), "*2 $1 a $3 1.5 ", "*1 *2 $1 a ,1.5 "),
            (Reply::NestedMap(pair()), "*1 *2 $1 a $3 1.5 ", "%1 $1 a ,1.5 "),
            (Reply::error("ERR a\n+OK"), "-ERR a +OK ", "-ERR a +OK "),
        ] {
            for (protocol, expected) in [(Protocol::Resp2, two), (Protocol::Resp3, three)] {
                let mut out = BytesMut::new();
                reply.encode(protocol, &mut out);
                assert_eq!(String::from_utf8_lossy(&out).replace("\r\n", " "), expected);
            }
        }
    }
}
