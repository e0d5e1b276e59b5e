//! Shows the size and content of Redis collections and long strings, which only Redis commands can read.
//!
//! Invariants: commands run with the user's permissions, and read one page of a value at a time.

use bytes::Bytes;
use kv_client::Reply;
use kv_proto::pb::redis::v1::{Command, ExecuteRequest};
use kv_proto::pb::v1::KeyValue;
use kv_proto::redis_rows::{PagedHead, collection_type, database, user_key};
use kv_view::human;
use kv_view::text::{is_harmless_text, show};
use maud::{Html, html};

use crate::console::context::PageContext;
use crate::console::table::Table;
use crate::problem::{Problem, refused};

const PAGE_ELEMENTS: u64 = 50;
const PREVIEW_ELEMENTS: u64 = 30;
/// Longer elements are truncated.
const ELEMENT_BYTES_SHOWN: usize = 512;
const STRING_BYTES_SHOWN: usize = 16 << 10;

/// A value whose row is only its head.
pub(super) struct RedisValue<'a> {
    context: &'a PageContext,
    database: u32,
    key: Bytes,
    kind: &'static str,
    has_pages: bool,
}

/// One page of a collection.
struct Elements {
    columns: &'static [&'static str],
    /// The cells, row by row.
    cells: Vec<Bytes>,
    /// The index, cursor or stream id at which the next page starts.
    next: Option<String>,
}

impl<'a> RedisValue<'a> {
    pub(super) fn of(context: &'a PageContext, entry: &KeyValue) -> Option<Self> {
        Some(Self {
            context,
            database: database(context.keyspace())?,
            key: user_key(&entry.key)?,
            kind: collection_type(&entry.value)?,
            has_pages: PagedHead::parse(&entry.value).is_some(),
        })
    }

    /// Returns the number of elements or bytes, with its unit.
    pub(super) async fn size(&self) -> Result<String, Problem> {
        let (command, one, several) = match self.kind {
            "hash" => ("HLEN", "field", "fields"),
            "list" => ("LLEN", "element", "elements"),
            "set" => ("SCARD", "member", "members"),
            "zset" => ("ZCARD", "member", "members"),
            "stream" => ("XLEN", "entry", "entries"),
            _ => return Ok(human::size(self.length("STRLEN").await?)),
        };
        let length = self.length(command).await?;
        Ok(format!("{} {}", human::grouped(length), if length == 1 { one } else { several }))
    }

    /// Returns the start of a small collection as one line. The first element of a large one may have many megabytes.
    pub(super) async fn preview(&self) -> Option<String> {
        if self.has_pages {
            return None;
        }
        let Elements { columns, cells, .. } = self.elements("0", PREVIEW_ELEMENTS).await.ok()?;
        let row = |row: &[Bytes]| {
            row.iter().skip(usize::from(self.kind == "list")).map(|cell| show(cell)).collect::<Vec<_>>().join(": ")
        };
        Some(cells.chunks(columns.len()).map(row).collect::<Vec<_>>().join(", "))
    }

    /// Renders the page of elements that the query parameter `from` selects, or the start of a string.
    pub(super) async fn content(&self) -> Result<Html, Problem> {
        if self.kind == "string" {
            let bytes = strings(self.run("GETRANGE", &["0", &STRING_BYTES_SHOWN.to_string()]).await?).concat();
            let start = truncated(&bytes, STRING_BYTES_SHOWN);
            let text = std::str::from_utf8(start).ok().filter(|text| is_harmless_text(text));
            return Ok(html! {
                pre.value { "\n" (text.map_or_else(|| show(start), str::to_owned)) }
                footer { span { "The first " (human::size(start.len() as u64)) ". A Redis client can read the rest." } }
            });
        }
        let from = Some(self.context.text("from")).filter(|from| !from.is_empty());
        let Elements { columns, cells, next } = self.elements(from.unwrap_or("0"), PAGE_ELEMENTS).await?;
        // COUNT is only a hint to HSCAN and SSCAN, so the table must not paginate again.
        let mut table = Table::new("elements", cells.chunks(columns.len())).rows_max(cells.len());
        for (index, name) in columns.iter().enumerate() {
            let render = move |row: &&[Bytes]| html! { @if let Some(bytes) = row.get(index) { (cell(bytes)) } };
            table = match *name {
                "Index" | "ID" | "Score" => table.text(name, render),
                _ => table.prose(name, render),
            };
        }
        Ok(html! {
            (table.render(self.context, "No elements."))
            @if from.is_some() || next.is_some() { footer {
                span {}
                @if from.is_some() { a href=(self.context.with(&[("from", "")])) { "First page" } }
                @if let Some(next) = next { a href=(self.context.with(&[("from", &next)])) { "Next page" } }
            } }
        })
    }

    async fn elements(&self, from: &str, count: u64) -> Result<Elements, Problem> {
        let first = from.parse::<u64>().unwrap_or(0);
        // Ranges include one more element, which shows whether there is another page.
        let end = first.saturating_add(count);
        let range = [first.to_string(), end.to_string()];
        let (columns, mut cells): (&'static [&'static str], Vec<Bytes>) = match self.kind {
            "hash" => return self.scan("HSCAN", &["Field", "Value"], from, count).await,
            "set" => return self.scan("SSCAN", &["Member"], from, count).await,
            "zset" => (&["Member", "Score"], strings(self.run("ZRANGE", &[&range[0], &range[1], "WITHSCORES"]).await?)),
            "list" => {
                let elements = (first..=end).zip(strings(self.run("LRANGE", &[&range[0], &range[1]]).await?));
                (&["Index", "Element"], elements.flat_map(|(index, one)| [index.to_string().into(), one]).collect())
            }
            _ => {
                let reply = self.run("XRANGE", &[from, "+", "COUNT", &(count + 1).to_string()]).await?;
                let entries = if let Reply::Array(entries) = reply { entries } else { Vec::new() };
                (&["ID", "Fields"], entries.into_iter().filter_map(stream_row).flatten().collect())
            }
        };
        let shown = columns.len() * count as usize;
        let next = cells.get(shown).map(|id| if self.kind == "stream" { show(id) } else { end.to_string() });
        cells.truncate(shown);
        Ok(Elements { columns, cells, next })
    }

    async fn scan(
        &self,
        command: &str,
        columns: &'static [&'static str],
        cursor: &str,
        count: u64,
    ) -> Result<Elements, Problem> {
        let mut found = strings(self.run(command, &[cursor, "COUNT", &count.to_string()]).await?).into_iter();
        let next = found.next().map(|cursor| show(&cursor)).filter(|cursor| cursor != "0");
        Ok(Elements { columns, cells: found.collect(), next })
    }

    async fn length(&self, command: &str) -> Result<u64, Problem> {
        Ok(if let Reply::Integer(length) = self.run(command, &[]).await? { length.unsigned_abs() } else { 0 })
    }

    async fn run(&self, command: &str, arguments: &[&str]) -> Result<Reply, Problem> {
        let mut words = vec![Bytes::from(command.to_owned()), self.key.clone()];
        words.extend(arguments.iter().map(|word| Bytes::copy_from_slice(word.as_bytes())));
        let commands = vec![Command { words }];
        let request = |header| ExecuteRequest { header, database: self.database, commands: commands.clone() };
        let mut response = self.context.call.read(self.context.keyspace(), request).await?;
        let reply = response.replies.pop().map_or(Reply::Null, Reply::from);
        if let Reply::Error(why) = reply {
            return Err(refused(why));
        }
        Ok(reply)
    }
}

/// Returns the strings and scores of a reply, depth first.
fn strings(reply: Reply) -> Vec<Bytes> {
    match reply {
        Reply::Bulk(bytes) => vec![bytes],
        Reply::Double(score) => vec![score.to_string().into()],
        Reply::Array(items) | Reply::Set(items) => items.into_iter().flat_map(strings).collect(),
        Reply::Map(pairs) | Reply::Pairs(pairs) | Reply::NestedMap(pairs) => {
            pairs.into_iter().flat_map(|(name, value)| [name, value]).flat_map(strings).collect()
        }
        Reply::Null
        | Reply::NullArray
        | Reply::Status(_)
        | Reply::Error(_)
        | Reply::Integer(_)
        | Reply::Boolean(_)
        | Reply::Text(_) => Vec::new(),
    }
}

/// Returns a stream entry's id, and its fields as `name=value name=value`.
fn stream_row(entry: Reply) -> Option<[Bytes; 2]> {
    let parts = strings(entry);
    let (id, fields) = parts.split_first()?;
    let fields: Vec<Vec<u8>> = fields.chunks(2).map(|pair| pair.join(&b'=')).collect();
    Some([id.clone(), fields.join(&b' ').into()])
}

fn cell(bytes: &[u8]) -> Html {
    let start = truncated(bytes, ELEMENT_BYTES_SHOWN);
    html! { code { (show(start)) } @if start.len() < bytes.len() { span.dim { "… " (human::size(bytes.len() as u64)) } } }
}

/// Returns up to `length` bytes, without splitting a character of UTF-8 text.
fn truncated(bytes: &[u8], length: usize) -> &[u8] {
    let Some(start) = bytes.get(..length) else { return bytes };
    let incomplete = std::str::from_utf8(start).err().filter(|error| error.error_len().is_none());
    incomplete.and_then(|error| start.get(..error.valid_up_to())).unwrap_or(start)
}
