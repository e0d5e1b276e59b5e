//! HyperLogLog strings, which a client can write with SET.

use kv_resp::Reply;

use crate::database::{Database, is_error};
use crate::support::{Seeds, fields, join};
use crate::target::{Parser, Target};

pub(super) const TARGET: Target = Target {
    name: "hyperloglog",
    parsers: &[
        Parser { check: sparse, seeds: sparse_seeds },
        Parser { check: dense, seeds: || vec![vec![1, 0, 4, 0]] },
    ],
    words: "",
};

const DENSE_HEADER: &[u8] = b"HYLL\0\0\0\0\0\0\0\0\0\0\0\x80";
const DENSE_BYTES: usize = 12_288;

/// The fields are a string and an element.
fn sparse(input: &[u8]) -> Option<()> {
    let [string, element] = fields(input)?;
    check(string, element)
}

fn sparse_seeds() -> Seeds {
    let database = Database::default();
    let add = |count: u32| {
        database
            .run(["PFADD".into(), "k".into()].into_iter().chain((0..count).map(|n| n.to_string().into())).collect());
        join(&[&database.bulk(&[b"GET", b"k"]).unwrap(), b"element"])
    };
    [0, 3, 40].map(add).into()
}

/// The input is repeated to fill the registers.
fn dense(input: &[u8]) -> Option<()> {
    let registers = input.repeat(DENSE_BYTES.checked_div(input.len())? + 1);
    check(&[DENSE_HEADER, &registers[..DENSE_BYTES]].concat(), input)
}

/// Adding is idempotent, and has the same effect as a union with the element.
fn check(string: &[u8], element: &[u8]) -> Option<()> {
    let database = Database::default();
    database.call(&[b"SET", b"k", string]);
    database.call(&[b"PFADD", b"single", element]);
    let union = database.call(&[b"PFCOUNT", b"k", b"single"]);
    database.call(&[b"PFADD", b"k", element]);
    if is_error(&union) {
        return None;
    }
    assert_eq!(database.call(&[b"PFADD", b"k", element]), Reply::Integer(0));
    assert_eq!(database.call(&[b"PFMERGE", b"copy", b"k"]), Reply::OK);
    assert_eq!(database.call(&[b"PFCOUNT", b"copy"]), union);
    Some(())
}
