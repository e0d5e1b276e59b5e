//! Parses and applies the filters of CLIENT LIST and CLIENT KILL, as in `TYPE normal NOT-DB 0 IDLE 60`.
//!
//! A connection must match all filters. As in Valkey, a repeated filter replaces the earlier one, except that IDs add up.
//! The work for each connection therefore does not grow with the length of the command.
//!
//! Not here: which connections a user may list or close (`clients`).

use std::collections::{BTreeMap, BTreeSet};

use kv_values::args::{Args, integer, quoted, short_text};

use crate::client::{Client, DATABASES};
use crate::failure::{Result, SYNTAX, error};

/// The letters that FLAGS accepts. No connection of a node has some of them, such as `S` for a replica.
const FLAG_LETTERS: &[u8] = b"ABEIMNOPRSTUbcdeirtux";

/// The command that a filter belongs to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    List,
    Kill,
}

enum Criterion<'a> {
    Ids(BTreeSet<i64>),
    /// Whether the connection is subscribed, or `None` for a replication link, which nodes do not have.
    Type(Option<bool>),
    User(&'a [u8]),
    Address(&'a [u8]),
    LocalAddress(&'a [u8]),
    Ip(&'a [u8]),
    Name(&'a [u8]),
    Library(&'a [u8]),
    LibraryVersion(&'a [u8]),
    Database(u32),
    Flags(BTreeSet<u8>),
    Capabilities(BTreeSet<u8>),
    MinAgeSeconds(u64),
    MinIdleSeconds(u64),
}

pub(super) struct ClientFilter<'a> {
    /// The criteria by their upper-case option, which begins with `NOT-` if it is negated.
    criteria: BTreeMap<String, Criterion<'a>>,
    skips_caller: bool,
}

impl<'a> ClientFilter<'a> {
    /// Returns the filter of `CLIENT KILL address`.
    pub(super) fn of_address(address: &'a [u8]) -> Self {
        Self { criteria: [("ADDR".to_owned(), Criterion::Address(address))].into(), skips_caller: false }
    }

    pub(super) fn parse(mut args: Args<'a>, purpose: Purpose) -> Result<Self> {
        let mut filter = Self { criteria: BTreeMap::new(), skips_caller: purpose == Purpose::Kill };
        while !args.is_empty() {
            let option = short_text(args.take()?).to_ascii_uppercase();
            let value = args.take()?;
            match option.as_str() {
                "SKIPME" if value.eq_ignore_ascii_case(b"YES") => filter.skips_caller = true,
                "SKIPME" if value.eq_ignore_ascii_case(b"NO") => filter.skips_caller = false,
                "ID" | "NOT-ID" => {
                    let new = parse_ids(value, &mut args, purpose)?;
                    let criterion = filter.criteria.entry(option).or_insert(Criterion::Ids(BTreeSet::new()));
                    if let Criterion::Ids(ids) = criterion {
                        ids.extend(new);
                    }
                }
                _ => {
                    let criterion = Criterion::parse(&option, value)?;
                    filter.criteria.insert(option, criterion);
                }
            }
        }
        Ok(filter)
    }

    /// Returns whether the filter selects `client` for a command that `caller` sent.
    pub(super) fn matches(&self, client: &Client, caller: &Client) -> bool {
        !(self.skips_caller && client.id == caller.id)
            && self.criteria.iter().all(|(option, criterion)| criterion.holds(client) != option.starts_with("NOT-"))
    }
}

impl<'a> Criterion<'a> {
    fn parse(option: &str, value: &'a [u8]) -> Result<Self> {
        Ok(match option.strip_prefix("NOT-").unwrap_or(option) {
            "TYPE" => Self::Type(parse_type(value)?),
            "USER" => Self::User(value),
            "ADDR" => Self::Address(value),
            "LADDR" => Self::LocalAddress(value),
            "IP" => Self::Ip(value),
            "NAME" => Self::Name(value),
            "LIB-NAME" => Self::Library(value),
            "LIB-VER" => Self::LibraryVersion(value),
            "DB" => Self::Database(parse_database(option, value)?),
            "FLAGS" => Self::Flags(parse_letters(option, value, FLAG_LETTERS)?),
            "CAPA" => Self::Capabilities(parse_letters(option, value, b"r")?),
            _ if option == "MAXAGE" => Self::MinAgeSeconds(parse_seconds("maxage", value)?),
            _ if option == "IDLE" => Self::MinIdleSeconds(parse_seconds("idle", value)?),
            _ => return Err(SYNTAX),
        })
    }

    fn holds(&self, client: &Client) -> bool {
        // An empty label is unset, and equals nothing.
        let is = |actual: &str, expected: &[u8]| !actual.is_empty() && actual.as_bytes() == expected;
        let has_all = |actual: &str, letters: &BTreeSet<u8>| letters.iter().all(|one| actual.as_bytes().contains(one));
        let state = || client.state.lock();
        match self {
            Self::Ids(ids) => ids.contains(&client.id.cast_signed()),
            Self::Type(is_subscribed) => Some(client.settings().is_subscribed) == *is_subscribed,
            Self::User(name) => client.user().is_some_and(|user| is(&user, name)),
            Self::Address(address) => is(&client.address.to_string(), address),
            Self::LocalAddress(address) => is(&client.local.to_string(), address),
            Self::Ip(ip) => is(&client.address.ip().to_string(), ip),
            Self::Name(name) => is(&state().name, name),
            Self::Library(name) => is(&state().library, name),
            Self::LibraryVersion(version) => is(&state().library_version, version),
            Self::Database(database) => client.settings().database == *database,
            Self::Flags(letters) => has_all(&state().flags(), letters),
            Self::Capabilities(letters) => has_all(state().capabilities(), letters),
            Self::MinAgeSeconds(seconds) => client.since.elapsed().as_secs() >= *seconds,
            Self::MinIdleSeconds(seconds) => state().last.1.elapsed().as_secs() >= *seconds,
        }
    }
}

/// Parses `first`, and consumes the integers that follow it. As in Redis, only CLIENT KILL requires them to be positive.
fn parse_ids(first: &[u8], args: &mut Args<'_>, purpose: Purpose) -> Result<Vec<i64>> {
    let mut ids: Vec<_> = args.rest().iter().map_while(|id| integer(id)).collect();
    args.take_many(ids.len())?;
    let first = integer(first);
    ids.extend(first);
    match purpose {
        Purpose::List if first.is_none() => Err(error("ERR Invalid client ID")),
        Purpose::Kill if first.is_none() || ids.iter().any(|id| *id < 1) => {
            Err(error("ERR client-id should be greater than 0"))
        }
        Purpose::List | Purpose::Kill => Ok(ids),
    }
}

fn parse_type(name: &[u8]) -> Result<Option<bool>> {
    match short_text(name).to_lowercase().as_str() {
        "normal" => Ok(Some(false)),
        "pubsub" => Ok(Some(true)),
        "master" | "primary" | "replica" | "slave" => Ok(None),
        _ => Err(format!("ERR Unknown client type '{}'", quoted(name)).into()),
    }
}

fn parse_integer(name: &str, value: &[u8]) -> Result<i64> {
    integer(value).ok_or_else(|| format!("ERR {name} is not an integer or out of range").into())
}

fn parse_database(option: &str, value: &[u8]) -> Result<u32> {
    let database = u32::try_from(parse_integer(option, value)?).ok().filter(|database| *database < DATABASES);
    database.ok_or_else(|| format!("ERR {option} number should be between 0 and {}", DATABASES - 1).into())
}

fn parse_seconds(name: &str, value: &[u8]) -> Result<u64> {
    let seconds = u64::try_from(parse_integer(name, value)?).ok().filter(|seconds| *seconds > 0);
    seconds.ok_or_else(|| format!("ERR {name} should be greater than 0").into())
}

fn parse_letters(option: &str, value: &[u8], known: &[u8]) -> Result<BTreeSet<u8>> {
    if value.iter().all(|letter| known.contains(letter)) {
        return Ok(known.iter().copied().filter(|letter| value.contains(letter)).collect());
    }
    let (name, filter) = option.strip_prefix("NOT-").map_or((option, "provided"), |name| (name, option));
    Err(format!("ERR Unknown {} found in the {filter} filter: {}", name.to_lowercase(), quoted(value)).into())
}
