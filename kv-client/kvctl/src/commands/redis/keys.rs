//! `kvctl redis show` and `kvctl redis keys`: display Redis keys with their type, size, TTL and elements.
//!
//! Not here: displaying the underlying rows (`put_get_del`, `scan`).

use std::time::Duration;

use bytes::Bytes;
use kv_client::{Redis, Reply, ServiceError};
use kv_view::human::{self, NOTHING};
use kv_view::text::abbreviate;
use serde_json::{Map, Value, json};

use super::printed;
use crate::commands::data::redis::kind::RedisType;
use crate::commands::data::redis::replies::{
    Scan, Words, bytes, count, items, page, plain, read_failure, refused, words,
};
use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, facts};
use crate::io::style::{Style, Tone};
use crate::io::values;

/// Number of keys summarized per request.
const SUMMARY_BATCH_KEYS: usize = 200;

/// Maximum number of characters shown of an element on a terminal.
const ELEMENT_CHARS_MAX: usize = 100;

/// Arguments of `redis show`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct ShowArgs {
    /// The key, in --key-encoding
    key: String,
    /// Maximum number of elements to show
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
    limit: u16,
}

/// Arguments of `redis keys`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct KeysArgs {
    /// A glob pattern, such as 'user:*'
    pattern: Option<String>,
    /// Maximum number of keys to list
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

/// A key's type, size and TTL.
struct KeySummary {
    key: Bytes,
    kind: &'static RedisType,
    size: u64,
    ttl_ms: Option<u64>,
}

/// The elements of a key, as table rows.
struct Elements {
    columns: &'static [&'static str],
    rows: Vec<Vec<Bytes>>,
}

impl Context {
    /// Runs `redis keys`.
    pub(super) async fn list_typed(&self, database: u32, args: &KeysArgs) -> Result<Exit, Failure> {
        let redis = &self.client.redis(database);
        let pattern = args.pattern.as_deref().map_or(Ok("*".into()), |pattern| self.key(pattern))?;
        let mut scan = Scan::new(redis, pattern);
        let mut keys = Vec::new();
        let limit = args.limit as usize;
        let exists = self.has_database(database).await?;
        while exists
            && keys.len() <= limit
            && let Some(page) = scan.next().await?
        {
            keys.extend(page);
        }
        let is_truncated = keys.len() > limit;
        keys.truncate(limit);
        keys.sort();
        keys.dedup();
        let mut all = Vec::new();
        for keys in keys.chunks(SUMMARY_BATCH_KEYS) {
            all.extend(measure(redis, keys).await?);
        }
        let json = json!({ "keys": all.iter().map(KeySummary::json).collect::<Vec<_>>(), "more": is_truncated });
        self.output.show(json, |style| {
            let mut grid = Grid::new(&["KEY", "TYPE", ">SIZE", ">TTL"]);
            for one in &all {
                let ttl = one.ttl().unwrap_or_else(|| NOTHING.to_owned());
                grid.row(vec![self.show_key(&one.key).into(), one.kind.name.into(), one.size().into(), ttl.into()]);
            }
            if all.is_empty() { String::new() } else { grid.render(style) }
        })?;
        let more = if is_truncated { "; there are more: raise --limit, or narrow the pattern" } else { "" };
        self.output.note(&format!("{}{more}", human::count(all.len(), "key")));
        Ok(Exit::Ok)
    }

    /// Runs `redis show`.
    pub(super) async fn show_typed(&self, database: u32, args: &ShowArgs) -> Result<Exit, Failure> {
        let redis = &self.client.redis(database);
        let key = self.key(&args.key)?;
        let keys = if self.has_database(database).await? { std::slice::from_ref(&key) } else { &[] };
        let Some(measured) = measure(redis, keys).await?.pop() else {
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
        self.output.show(json.into(), |style| {
            format!("{}\n{}", facts(&known, style), self.table(&elements, style)).trim_end().to_owned()
        })?;
        if !measured.kind.is_string() && measured.size > args.limit.into() {
            self.output.note(&format!("the first {} of {}; --limit shows more", args.limit, measured.size()));
        }
        Ok(Exit::Ok)
    }

    /// Returns whether a database exists. Any Redis command would create it.
    async fn has_database(&self, database: u32) -> Result<bool, Failure> {
        match self.client.keyspace(&format!("redis{database}")).routes().await {
            Ok(_) => Ok(true),
            Err(error) if matches!(error.service(), Some(ServiceError::KeyspaceNotFound { .. })) => Ok(false),
            Err(error) => Err(error.read("list keys")),
        }
    }

    fn table(&self, elements: &Elements, style: Style) -> String {
        let column = |(at, name): (usize, &&str)| {
            let is_data = !matches!(*name, ">INDEX" | ">SCORE" | "ID");
            let show = |cell: &Bytes| if is_data { self.global.value_encoding.show(cell) } else { values::show(cell) };
            let texts: Vec<String> = elements.rows.iter().filter_map(|row| row.get(at)).map(show).collect();
            match *name {
                _ if style.width.is_none() => texts,
                "FIELD" | "MEMBER" => abbreviate(&texts, ELEMENT_CHARS_MAX),
                _ => texts.iter().map(|text| values::shorten(text, ELEMENT_CHARS_MAX)).collect(),
            }
        };
        let mut columns: Vec<_> = elements.columns.iter().enumerate().map(column).map(Vec::into_iter).collect();
        let mut grid = Grid::new(elements.columns);
        for _ in &elements.rows {
            grid.row(columns.iter_mut().filter_map(Iterator::next).map(Into::into).collect());
        }
        if elements.rows.is_empty() { String::new() } else { grid.render(style) }
    }
}

impl KeySummary {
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

/// Fetches the summary of each key. Omits keys that were deleted or changed type in the meantime.
async fn measure(redis: &Redis, keys: &[Bytes]) -> Result<Vec<KeySummary>, Failure> {
    let call = async |commands: Vec<Words>| {
        redis.transaction(commands).await.map_err(|error| read_failure(&error, "read keys"))
    };
    let mut typed = Vec::new();
    for (key, kind) in keys.iter().zip(call(keys.iter().map(|key| words!["TYPE", key]).collect()).await?) {
        if let Reply::Error(text) = &kind {
            return Err(refused(text).doing(format!("read {}", values::show(key))));
        }
        typed.extend(RedisType::named(&bytes(&kind)).map(|kind| (key, kind)));
    }
    let replies = call(typed.iter().flat_map(|(key, kind)| [kind.measure(key), words!["PTTL", key]]).collect()).await?;
    let measured = |((key, kind), [size, ttl]): ((&Bytes, _), &[Reply; 2])| {
        Some(KeySummary { key: key.clone(), kind, size: count(size)?, ttl_ms: count(ttl) })
    };
    Ok(typed.into_iter().zip(replies.as_chunks().0).filter_map(measured).collect())
}

async fn first_elements(redis: &Redis, measured: &KeySummary, limit: usize) -> Result<Elements, Failure> {
    let call = async |words: Words| {
        redis.execute(words).await.map(|reply| plain(&reply)).map_err(|error| read_failure(&error, "read the elements"))
    };
    let strings = |reply: Reply| items(&reply).iter().map(bytes).collect::<Vec<_>>();
    let scanned = async |command: &str, wanted: usize| {
        let mut cursor = Some(Bytes::from("0"));
        let mut found = Vec::new();
        while let Some(at) = cursor.filter(|_| found.len() < wanted) {
            let (next, more) = page(&call(words![command, measured.key, at, "COUNT", limit.to_string()]).await?);
            cursor = next;
            found.extend(more);
        }
        found.truncate(wanted);
        Ok::<_, Failure>(found)
    };
    let key = &measured.key;
    let last = (limit - 1).to_string();
    let (columns, cells): (&[&str], Vec<Bytes>) = match measured.kind.name {
        "hash" => (&["FIELD", "VALUE~"], scanned("HSCAN", 2 * limit).await?),
        "set" => (&["MEMBER"], scanned("SSCAN", limit).await?),
        "zset" => (&["MEMBER", ">SCORE"], strings(call(words!["ZRANGE", key, "0", last, "WITHSCORES"]).await?)),
        "list" => {
            let elements = (0..).zip(strings(call(words!["LRANGE", key, "0", last]).await?));
            (&[">INDEX", "ELEMENT~"], elements.flat_map(|(at, one): (u32, _)| [at.to_string().into(), one]).collect())
        }
        "stream" => {
            let entries = call(words!["XRANGE", key, "-", "+", "COUNT", limit.to_string()]).await?;
            (&["ID", "FIELD", "VALUE~"], items(&entries).iter().flat_map(fields_of).collect())
        }
        _ => (&["VALUE~"], vec![bytes(&call(words!["GET", key]).await?)]),
    };
    Ok(Elements { columns, rows: cells.chunks_exact(columns.len()).map(<[Bytes]>::to_vec).collect() })
}

/// Returns the entry ID, field name and value for each field of a stream entry.
fn fields_of(entry: &Reply) -> Vec<Bytes> {
    let [id, fields] = items(entry) else { return Vec::new() };
    items(fields).as_chunks().0.iter().flat_map(|[name, value]| [id, name, value].map(bytes)).collect()
}
