//! Tests of the classification of rows.

use super::*;
use crate::redis_rows::head_key;
use crate::slot::Slot;

fn row<'a>(key: &'a str, value: &'a str, lifetime: Lifetime) -> Row<'a> {
    Row { lifetime, ..Row::with_value(key.as_bytes(), value.as_bytes()) }
}

#[test]
fn a_reserved_prefix_alone_reserves_no_key() {
    for key in [
        "consumer:{42}:email",
        "consumer:{42}:part:",
        "consumer:{42}:part:1:name",
        "consumer:{42}:order:00000000000000a7",
        "consumer:{}",
        "consumer:{42",
        "lock:{7}:battery",
        "lock:{7}:7",
        "lock:{}",
        "lease:flat",
    ] {
        assert_eq!(Row::named(key.as_bytes()).class(false), RowClass::User, "{key}");
    }
}

#[test]
fn the_value_and_the_lifetime_decide_an_ambiguous_key() {
    use Lifetime::{Attached, Expiring, Permanent, Renewed, Unknown};
    for (key, value, lifetime, class) in [
        ("consumer:{a}", "8 order/", Permanent, RowClass::Group),
        ("consumer:{a}", "Ann Lee", Permanent, RowClass::User),
        ("consumer:{a}:members", "", Expiring, RowClass::Group),
        ("consumer:{a}:members", "ann,bob", Permanent, RowClass::User),
        ("consumer:{a}:reader:3:00000000000000a7", "exclusive w", Renewed, RowClass::GroupClaim),
        ("lock:{a}", "", Expiring, RowClass::Lock),
        ("lock:{a}", "", Permanent, RowClass::User),
        ("lock:{a}", "token", Expiring, RowClass::User),
        ("lock:{a}b}:00000000000000a7", "shared w", Unknown, RowClass::Claim),
        ("lock:{a}:another-id", "new-mode w", Renewed, RowClass::Claim),
        ("lock:{a}:00000000000000a7", "open", Unknown, RowClass::User),
        ("lock:{a}:00000000000000a7", "shared flat", Permanent, RowClass::User),
        ("lease:00000000000000a7", "", Renewed, RowClass::Lease),
        ("lease:00000000000000a7", "", Permanent, RowClass::User),
        ("replicate:state", "text", Permanent, RowClass::User),
        ("session", "", Renewed, RowClass::Renewed),
        ("session", "", Attached, RowClass::Attached),
    ] {
        assert_eq!(row(key, value, lifetime).class(false), class, "{key} = {value:?}, {lifetime:?}");
    }
}

#[test]
fn a_definition_without_positions_belongs_to_a_user() {
    let address = row("consumer:{42}", "12 Main Street", Lifetime::Permanent);
    assert_eq!(address.among(|_| false).class(false), RowClass::User);
    assert_eq!(address.among(|key| key == b"consumer:{42}:part:0").class(false), RowClass::Group);
}

#[test]
fn the_class_of_some_rows_depends_on_whether_the_keyspace_holds_redis_rows() {
    let internal = |sort: Sort| sort.key(Slot::of(b"a"), &[b"1"]);
    for (key, classes) in [
        (internal(Sort::Page), [RowClass::StrayRedisPart, RowClass::RedisPart]),
        (internal(Sort::Script), [RowClass::User, RowClass::RedisScript]),
        (head_key(&Bytes::new()), [RowClass::User; 2]),
        ("consumer:{a}:part:0".into(), [RowClass::Group, RowClass::User]),
        ("lock:{a}".into(), [RowClass::Lock, RowClass::User]),
        (bookmark::RESTORE_MARKER_KEY.into(), [RowClass::Replication; 2]),
    ] {
        assert_eq!([false, true].map(|is_redis| Row::named(&key).class(is_redis)), classes, "{key:?}");
    }
}
