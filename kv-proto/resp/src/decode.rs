//! Parses RESP2 and RESP3 replies from a Redis server.

use std::str::FromStr;

use bytes::Bytes;

use crate::reply::Reply;

/// The nesting limit. No command returns a deeper reply.
const DEPTH_MAX: usize = 64;

/// The input is not valid RESP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the response is not valid RESP (the Redis protocol)")]
pub struct Malformed;

enum Stop {
    Incomplete,
    Malformed,
}

/// Returns the first reply and its length in bytes, or `None` if it is incomplete. A push is decoded as an array.
pub fn decode(bytes: &[u8]) -> Result<Option<(Reply, usize)>, Malformed> {
    let mut rest = bytes;
    match reply(&mut rest, 0) {
        Ok(reply) => Ok(Some((reply, bytes.len() - rest.len()))),
        Err(Stop::Incomplete) => Ok(None),
        Err(Stop::Malformed) => Err(Malformed),
    }
}

fn reply(rest: &mut &[u8], depth: usize) -> Result<Reply, Stop> {
    let end = memchr::memchr(b'\n', rest).ok_or(Stop::Incomplete)?;
    let line = rest.split_off(..=end).and_then(|line| line.strip_suffix(b"\r\n")).filter(|_| depth < DEPTH_MAX);
    let (kind, line) = line.and_then(<[u8]>::split_first).ok_or(Stop::Malformed)?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let mut next = || reply(rest, depth + 1);
    Ok(match (kind, line) {
        (b'_', _) | (b'$', b"-1") => Reply::Null,
        (b'*', b"-1") => Reply::NullArray,
        (b'+', _) => Reply::Status(text(line).into()),
        (b'-', _) => Reply::error(text(line)),
        (b':', _) => Reply::Integer(number(line)?),
        (b',', _) => Reply::Double(number(line)?),
        (b'#', _) => Reply::Boolean(line == b"t"),
        (b'(', _) => Reply::Bulk(Bytes::copy_from_slice(line)),
        (b'$', _) => Reply::Bulk(Bytes::copy_from_slice(bulk(rest, number(line)?)?)),
        (b'=', _) => Reply::Text(text(bulk(rest, number(line)?)?.get("txt:".len()..).unwrap_or_default())),
        (b'*' | b'>', _) => Reply::Array((0..number::<u64>(line)?).map(|_| next()).collect::<Result<_, _>>()?),
        (b'~', _) => Reply::Set((0..number::<u64>(line)?).map(|_| next()).collect::<Result<_, _>>()?),
        (b'%', _) => Reply::Map((0..number::<u64>(line)?).map(|_| Ok((next()?, next()?))).collect::<Result<_, _>>()?),
        _ => return Err(Stop::Malformed),
    })
}

fn number<T: FromStr>(line: &[u8]) -> Result<T, Stop> {
    std::str::from_utf8(line).ok().and_then(|text| text.parse().ok()).ok_or(Stop::Malformed)
}

fn bulk<'b>(rest: &mut &'b [u8], length: usize) -> Result<&'b [u8], Stop> {
    rest.split_off(..length.saturating_add(2)).ok_or(Stop::Incomplete)?.strip_suffix(b"\r\n").ok_or(Stop::Malformed)
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::encode::Protocol;

    #[test]
    fn a_reply_is_decoded_only_once_it_is_complete() {
        let set = Reply::Set(vec![Reply::Null, (-1.5).into(), Reply::Text("a\r\nb".into()), Reply::Boolean(true)]);
        let (sent, mut out) = (Reply::record([("a", set), ("b", Reply::array([Reply::OK]))]), BytesMut::new());
        sent.encode(Protocol::Resp3, &mut out);
        assert!((0..out.len()).all(|cut| decode(&out[..cut]) == Ok(None)));
        assert_eq!(decode(&out), Ok(Some((sent, out.len()))));
        assert_eq!(decode(b"HTTP/1.1 400 Bad Request\r\n"), Err(Malformed));
    }
}
