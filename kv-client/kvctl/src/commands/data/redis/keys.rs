//! `redis show` and `redis keys`.
//!
//! Not here: rows as they are stored (data, scan).

use std::time::Duration;

use bytes::Bytes;
use kv_client::{Redis, Reply};
use kv_view::human::{self, NOTHING};
use serde_json::{Map, Value, json};

use super::kind::Kind;
use super::printed;
use super::replies::{Scan, Words, bytes, count, items, page, plain, refused, unread, words};
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::output::{Grid, Look, Tone, facts};
use crate::io::values;

/// Keys that are measured by one request.
const MEASURED: usize = 200;

/// Characters of an element on a terminal.
const SHOWN: usize = 100;

/// `redis show`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct ShowArgs {
    /// The key, in --key-encoding
    key: String,
    /// Most elements
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
    limit: u16,
}

/// `redis keys`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct KeysArgs {
    /// Only keys like this, as in 'user:*'
    pattern: Option<String>,
    /// Most keys
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

/// What is known of a key without its elements.
struct Measured {
    key: Bytes,
    kind: &'static Kind,
    size: u64,
    ttl_ms: Option<u64>,
}

/// A table of bytes.
struct Elements {
    columns: &'static [&'static str],
    rows: Vec<Vec<Bytes>>,
}

impl Context {
    /// `redis keys`.
    pub(super) async fn list_typed(&self, redis: &Redis, args: &KeysArgs) -> Result<Exit, Failure> {
        let pattern = args.pattern.as_deref().map_or(Ok("*".into()), |pattern| self.key(pattern))?;
        let (mut scan, mut keys, limit) = (Scan::new(redis, pattern), Vec::new(), args.limit as usize);
        while keys.len() <= limit
            && let Some(page) = scan.next().await?
        {
            keys.extend(page);
        }
        let is_cut = keys.len() > limit;
        keys.truncate(limit);
        keys.sort();
        let mut all = Vec::new();
        for keys in keys.chunks(MEASURED) {
            all.extend(measure(redis, keys).await?);
        }
        let json = json!({ "keys": all.iter().map(Measured::json).collect::<Vec<_>>(), "more": is_cut });
        self.output.show(json, |look| {
            let mut grid = Grid::new(&["KEY", "TYPE", ">SIZE", ">TTL"]);
            for one in &all {
                let ttl = one.ttl().unwrap_or_else(|| NOTHING.to_owned());
                grid.row(vec![self.show_key(&one.key).into(), one.kind.name.into(), one.size().into(), ttl.into()]);
            }
            if all.is_empty() { String::new() } else { grid.render(look) }
        })?;
        let more = if is_cut { "; there are more: raise --limit, or narrow the pattern" } else { "" };
        self.output.note(&format!("{}{more}", human::count(all.len(), "key")));
        Ok(Exit::Ok)
    }

    /// `redis show`.
    pub(super) async fn show_typed(&self, redis: &Redis, args: &ShowArgs) -> Result<Exit, Failure> {
        let key = self.key(&args.key)?;
        let Some(measured) = measure(redis, std::slice::from_ref(&key)).await?.pop() else {
            return Err(Failure::no("KEY_NOT_FOUND", format!("key {} not found", self.show_key(&key))));
        };
        let elements = first_elements(redis, &measured, args.limit.into()).await?;
        let mut json = measured.json();
        let row = |row: &Vec<Bytes>| row.iter().map(|cell| printed::string(cell)).collect::<Value>();
        json.insert("elements".into(), elements.rows.iter().map(row).collect());
        let known = [
            ("Key", self.show_key(&key), Tone::Plain),
            ("Type", measured.kind.name.to_owned(), Tone::Plain),
            ("Size", measured.size(), Tone::Plain),
            ("Expires", measured.ttl().map_or("never".to_owned(), |left| format!("in {left}")), Tone::Plain),
        ];
        self.output.show(json.into(), |look| {
            format!("{}\n{}", facts(&known, look), self.table(&elements, look)).trim_end().to_owned()
        })?;
        if !measured.kind.is_string() && measured.size > args.limit.into() {
            self.output.note(&format!("the first {} of {}; --limit shows more", args.limit, measured.size()));
        }
        Ok(Exit::Ok)
    }

    fn table(&self, elements: &Elements, look: Look) -> String {
        let mut grid = Grid::new(elements.columns);
        for row in &elements.rows {
            let cell = |(column, cell): (&&str, &Bytes)| {
                let is_data = !matches!(*column, ">INDEX" | ">SCORE" | "ID");
                let text = if is_data { self.global.value_encoding.show(cell) } else { values::show(cell) };
                if look.width.is_some() { values::shorten(&text, SHOWN) } else { text }.into()
            };
            grid.row(elements.columns.iter().zip(row).map(cell).collect());
        }
        if elements.rows.is_empty() { String::new() } else { grid.render(look) }
    }
}

impl Measured {
    fn size(&self) -> String {
        let (one, several) = self.kind.units;
        match self.size {
            size if self.kind.is_string() => human::size(size),
            1 => format!("1 {one}"),
            size => format!("{} {several}", human::grouped(size)),
        }
    }

    fn ttl(&self) -> Option<String> {
        self.ttl_ms.map(|ms| human::left(Duration::from_millis(ms)))
    }

    fn json(&self) -> Map<String, Value> {
        let mut json = Map::new();
        values::put_json(&mut json, "key", &self.key);
        json.insert("type".into(), self.kind.name.into());
        json.insert("size".into(), self.size.into());
        json.insert("ttl_ms".into(), self.ttl_ms.into());
        json
    }
}

/// Leaves out keys that are gone, or have become something else meanwhile.
async fn measure(redis: &Redis, keys: &[Bytes]) -> Result<Vec<Measured>, Failure> {
    let ask =
        async |commands: Vec<Words>| redis.transaction(commands).await.map_err(|error| unread(&error, "read keys"));
    let mut typed = Vec::new();
    for (key, kind) in keys.iter().zip(ask(keys.iter().map(|key| words!["TYPE", key]).collect()).await?) {
        if let Reply::Error(text) = &kind {
            return Err(refused(text).doing(format!("read {}", values::show(key))));
        }
        typed.extend(Kind::named(&bytes(&kind)).map(|kind| (key, kind)));
    }
    let replies = ask(typed.iter().flat_map(|(key, kind)| [kind.measure(key), words!["PTTL", key]]).collect()).await?;
    let measured = |((key, kind), [size, ttl]): ((&Bytes, _), &[Reply; 2])| {
        Some(Measured { key: key.clone(), kind, size: count(size)?, ttl_ms: count(ttl) })
    };
    Ok(typed.into_iter().zip(replies.as_chunks().0).filter_map(measured).collect())
}

async fn first_elements(redis: &Redis, measured: &Measured, limit: usize) -> Result<Elements, Failure> {
    let ask = async |words: Words| {
        redis.execute(words).await.map(|reply| plain(&reply)).map_err(|error| unread(&error, "read the elements"))
    };
    let strings = |reply: Reply| items(&reply).iter().map(bytes).collect::<Vec<_>>();
    let scanned = async |command: &str, wanted: usize| {
        let (mut cursor, mut found) = (Some(Bytes::from("0")), Vec::new());
        while let Some(at) = cursor.filter(|_| found.len() < wanted) {
            let (next, more) = page(&ask(words![command, measured.key, at, "COUNT", limit.to_string()]).await?);
            cursor = next;
            found.extend(more);
        }
        found.truncate(wanted);
        Ok::<_, Failure>(found)
    };
    let (key, last) = (&measured.key, (limit - 1).to_string());
    let (columns, cells): (&[&str], Vec<Bytes>) = match measured.kind.name {
        "hash" => (&["FIELD", "VALUE"], scanned("HSCAN", 2 * limit).await?),
        "set" => (&["MEMBER"], scanned("SSCAN", limit).await?),
        "zset" => (&["MEMBER", ">SCORE"], strings(ask(words!["ZRANGE", key, "0", last, "WITHSCORES"]).await?)),
        "list" => {
            let elements = (0..).zip(strings(ask(words!["LRANGE", key, "0", last]).await?));
            (&[">INDEX", "ELEMENT"], elements.flat_map(|(at, one): (u32, _)| [at.to_string().into(), one]).collect())
        }
        "stream" => {
            let entries = ask(words!["XRANGE", key, "-", "+", "COUNT", limit.to_string()]).await?;
            (&["ID", "FIELD", "VALUE"], items(&entries).iter().flat_map(fields_of).collect())
        }
        _ => (&["VALUE"], vec![bytes(&ask(words!["GET", key]).await?)]),
    };
    Ok(Elements { columns, rows: cells.chunks_exact(columns.len()).map(<[Bytes]>::to_vec).collect() })
}

/// The id, a name and a value, for each field of an entry.
fn fields_of(entry: &Reply) -> Vec<Bytes> {
    let [id, fields] = items(entry) else { return Vec::new() };
    items(fields).as_chunks().0.iter().flat_map(|[name, value]| [id, name, value].map(bytes)).collect()
}
