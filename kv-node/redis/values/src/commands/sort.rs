//! SORT and SORT_RO, which order the elements of a list, set or sorted set by their own values or by other keys.
//!
//! Strings are compared as bytes, regardless of the node's locale.

use std::ops::Range;

use bytes::Bytes;
use kv_proto::limits::KEY_BYTES_MAX;
use kv_resp::Reply;

use super::sorted_sets::ranges::loose_float;
use super::sorted_sets::scored::SortedSet;
use super::{commands, hashes};
use crate::args::Args;
use crate::db::Db;
use crate::errors::{Result, SYNTAX, WRONG_TYPE, error};
use crate::rows::head_key;
use crate::spec::Keys;
use crate::value::Kind;

commands! {
    "sort" -2 Writes + DenyOom + OptionalStore Keys::Found(keys) => sort,
        "key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC|DESC] [ALPHA] [STORE destination]",
        "Sorts the elements of a list, a set or a sorted set, and returns or stores them.";
    "sort_ro" -2 Reads Keys::FIRST => sort,
        "key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC|DESC] [ALPHA]",
        "Sorts the elements of a list, a set or a sorted set.";
}

/// Returns the source key and the STORE destination.
fn keys(words: &[Bytes]) -> Vec<&Bytes> {
    let query = Query::parse(Args::new("sort", words.get(2..).unwrap_or_default()));
    words.get(1).into_iter().chain(query.ok().and_then(|query| query.destination)).collect()
}

/// A BY or GET pattern, which maps an element to a value.
#[derive(Clone, Copy, Default)]
enum Pattern<'a> {
    #[default]
    Itself,
    /// A pattern without `*`, which yields no value.
    Nothing,
    /// The key prefix and suffix around `*`, and the hash field after `->`, if any.
    Key(&'a [u8], &'a [u8], Option<&'a [u8]>),
}

impl<'a> Pattern<'a> {
    fn parse(word: &'a [u8]) -> Self {
        let mut parts = word.splitn(2, |byte| *byte == b'*');
        let (Some(before), Some(after)) = (parts.next(), parts.next()) else { return Self::Nothing };
        match after.windows(2).position(|two| two == b"->").map(|arrow| after.split_at(arrow)) {
            Some((after, [_, _, field @ ..])) if !field.is_empty() => Self::Key(before, after, Some(field)),
            _ => Self::Key(before, after, None),
        }
    }

    /// Prefetches the keys that the elements map to.
    fn prefetch(&self, db: &Db, elements: &[Bytes]) {
        if let Self::Key(before, after, _) = *self {
            db.prefetch(elements.iter().map(|element| [before, element, after].concat().into()));
        }
    }

    fn look_up(self, db: &mut Db, element: &Bytes) -> Result<Option<Bytes>> {
        let (key, field) = match self {
            Self::Itself => return Ok(Some(element.clone())),
            Self::Nothing => return Ok(None),
            Self::Key(before, after, field) => (Bytes::from([before, element, after].concat()), field),
        };
        db.hold(key.len() + field.map_or(0, <[u8]>::len))?;
        if head_key(&key).len() > KEY_BYTES_MAX {
            return Ok(None);
        }
        let kind = db.kind(&key)?;
        db.count_lookup(&key);
        match (kind, field) {
            (Some(Kind::String), None) => db.string(&key),
            (Some(Kind::Hash), Some(field)) => hashes::get(db, &key, field),
            _ => Ok(None),
        }
    }
}

#[derive(Default)]
struct Query<'a> {
    by: Pattern<'a>,
    /// Offset and count.
    limit: Option<(i64, i64)>,
    gets: Vec<Pattern<'a>>,
    is_descending: bool,
    is_alphabetic: bool,
    destination: Option<&'a Bytes>,
}

impl<'a> Query<'a> {
    fn parse(mut args: Args<'a>) -> Result<Self> {
        let mut query = Self::default();
        while !args.is_empty() {
            if args.keyword("ASC") {
                query.is_descending = false;
            } else if args.keyword("DESC") {
                query.is_descending = true;
            } else if args.keyword("ALPHA") {
                query.is_alphabetic = true;
            } else if args.rest().len() > 2 && args.keyword("LIMIT") {
                query.limit = Some((args.integer()?, args.integer()?));
            } else if args.name() == "sort" && args.keyword("STORE") {
                query.destination = Some(args.take()?);
            } else if args.keyword("BY") {
                let by = Pattern::parse(args.take()?);
                query.by = if query.sorts() { by } else { Pattern::Nothing };
            } else if args.keyword("GET") {
                query.gets.push(if args.keyword("#") { Pattern::Itself } else { Pattern::parse(args.take()?) });
            } else {
                return Err(SYNTAX);
            }
        }
        if query.gets.is_empty() {
            query.gets.push(Pattern::Itself);
        }
        Ok(query)
    }

    fn sorts(&self) -> bool {
        !matches!(self.by, Pattern::Nothing)
    }

    /// Returns the positions within `0..length` that LIMIT selects.
    fn window(&self, length: u64) -> Range<u64> {
        let (offset, count) = self.limit.unwrap_or((0, -1));
        let start = u64::try_from(offset).unwrap_or(0).min(length);
        start..u64::try_from(count).map_or(length, |count| length.min(start + count))
    }

    fn elements(&mut self, db: &mut Db, key: &Bytes) -> Result<Vec<Bytes>> {
        let Some(kind) = db.kind(key)? else { return Ok(Vec::new()) };
        let length = db.collection_or_new(key, kind)?.main.len();
        let Range { start, end } = self.window(length);
        // Two equal sets may iterate in different orders, so sort for a deterministic result.
        if kind == Kind::Set && !self.sorts() {
            (self.by, self.is_alphabetic) = (Pattern::Itself, true);
        }
        if self.sorts() {
            let all = read(db, key, kind, 0..length)?;
            return Ok(self.sorted(db, all)?.into_iter().take(end as usize).skip(start as usize).collect());
        }
        if self.is_descending {
            return Ok(read(db, key, kind, length - end..length - start)?.into_iter().rev().collect());
        }
        read(db, key, kind, start..end)
    }

    /// Sorts the elements. Numeric ties are broken by the elements' bytes; alphabetic ties keep their order.
    fn sorted(&self, db: &mut Db, elements: Vec<Bytes>) -> Result<Vec<Bytes>> {
        self.by.prefetch(db, &elements);
        let mut weighed = Vec::with_capacity(elements.len());
        for element in elements {
            let weight = self.by.look_up(db, &element)?;
            // Bound the work, because many elements may map to one long string.
            db.hold(weight.as_ref().map_or(0, Bytes::len))?;
            weighed.push(if self.is_alphabetic {
                (0.0, weight, element)
            } else {
                (number(&weight.unwrap_or_default())?, Some(element.clone()), element)
            });
        }
        weighed.sort_by(|left, right| {
            let order = left.0.total_cmp(&right.0).then_with(|| left.1.cmp(&right.1));
            if self.is_descending { order.reverse() } else { order }
        });
        Ok(weighed.into_iter().map(|(.., element)| element).collect())
    }
}

/// Parses a sort weight. Adding 0 normalizes -0 to 0.
fn number(text: &[u8]) -> Result<f64> {
    Ok(loose_float(text).ok_or(error("ERR One or more scores can't be converted into double"))? + 0.0)
}

/// Returns the elements at `positions`, or all elements of a set.
fn read(db: &mut Db, key: &Bytes, kind: Kind, positions: Range<u64>) -> Result<Vec<Bytes>> {
    Ok(match kind {
        Kind::List => {
            db.collection_or_new(key, kind)?.main.range(positions)?.into_iter().map(|entry| entry.1).collect()
        }
        Kind::Set => db.collection_or_new(key, kind)?.table().all()?.into_iter().map(|entry| entry.0).collect(),
        Kind::SortedSet => SortedSet::or_new(db, key)?.range(positions)?.into_iter().map(|member| member.0).collect(),
        Kind::String | Kind::Hash | Kind::Stream => return Err(WRONG_TYPE),
    })
}

fn sort(db: &mut Db, mut args: Args<'_>) -> Result<Reply> {
    let key = args.take()?;
    let mut query = Query::parse(args)?;
    let mut found = Vec::new();
    let elements = query.elements(db, key)?;
    query.gets.iter().for_each(|pattern| pattern.prefetch(db, &elements));
    for element in elements {
        for pattern in &query.gets {
            let value = pattern.look_up(db, &element)?;
            db.hold(size_of::<Reply>() + value.as_ref().map_or(0, Bytes::len))?;
            found.push(value);
        }
    }
    let Some(destination) = query.destination else { return Ok(Reply::array(found)) };
    store(db, destination, found).map(Reply::from)
}

/// Stores the values as a list, with empty strings for missing ones.
fn store(db: &mut Db, key: &Bytes, values: Vec<Option<Bytes>>) -> Result<usize> {
    let existed = db.delete(key)?;
    let count = values.len();
    if count > 0 {
        let list = &mut db.collection_or_new(key, Kind::List)?.main;
        values.into_iter().try_for_each(|value| list.insert_at(u64::MAX, (Bytes::new(), value.unwrap_or_default())))?;
        db.notify('l', "sortstore", key);
    } else if existed {
        db.notify('g', "del", key);
    }
    Ok(count)
}
