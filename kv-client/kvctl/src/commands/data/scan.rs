//! `kvctl scan`: lists or counts keys by prefix, range or pattern, one page at a time.
//!
//! Invariants: memory use stays at a few pages for any scan, because even JSON output is streamed.
//!
//! Not here: pagination and cursors (kv-client's `scan`).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_client::latest::bulk::{ENTRY_COST_BYTES, Limiter};
use kv_client::{Consistency, Cursor, Entry, Page, Scan, TimeToLive};
use kv_view::entries::redis_key_range;
use serde_json::{Value, json};

use crate::commands::data::put_get_del::{timed_json, written};
use crate::context::Context;
use crate::context::options::ConsistencyArg;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::json::JSON_FORMAT;
use crate::io::lifetime;
use crate::io::output::{Format, Grid, Text};
use crate::io::values;
use kv_view::human::{self, NOTHING};

/// Number of entries requested at once, and printed with common column widths.
const PAGE_ENTRIES: usize = 1000;

/// Buffered value bytes at which rows are printed without waiting for a full page.
const BUFFER_BYTES_MAX: usize = 1 << 20;

/// On a terminal, at least this many rows are printed together, because their keys are shortened by comparing them.
const TERMINAL_ROWS_MIN: usize = 8;

/// Maximum number of characters shown of a value on a terminal. `get` shows the whole value.
const VALUE_CHARS_MAX: usize = 60;

/// Arguments of `scan`.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct ScanArgs {
    /// Key prefix, in --key-encoding
    #[arg(long, short, conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
    /// Glob pattern: * matches any bytes, ? one byte, [a-z] a class, [^a-z] its complement; \ escapes the next
    /// character
    #[arg(long = "match", value_name = "PATTERN")]
    pattern: Option<String>,
    /// Start of the range, inclusive
    #[arg(long)]
    start: Option<String>,
    /// End of the range, exclusive
    #[arg(long)]
    end: Option<String>,
    /// Maximum number of keys; prints a cursor for the rest
    #[arg(long, short = 'n', value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Resume an earlier scan with the same bounds
    #[arg(long)]
    cursor: Option<String>,
    /// Omit values
    #[arg(long)]
    keys_only: bool,
    /// Omit the internal rows of leases, locks, consumer groups, replication and Redis, also from --count
    #[arg(long)]
    user_keys_only: bool,
    /// List in descending order; needs a range keyspace
    #[arg(long)]
    reverse: bool,
    /// Print only the number of keys
    #[arg(long, conflicts_with_all = ["limit", "cursor"])]
    count: bool,
}

/// Buffers entries so that they are printed with common column widths.
#[derive(Default)]
struct RowBuffer {
    entries: Vec<(Entry, TimeToLive)>,
    /// The total size of the buffered values.
    bytes: usize,
    /// The number of entries already printed.
    printed: usize,
    /// The keys of the rows that were last printed on a terminal.
    last_keys: Vec<String>,
    /// Whether the TTL column is shown. It appears with the first key that expires.
    has_ttl: bool,
    /// The number of internal Redis rows that were hidden.
    hidden: usize,
    /// Whether a Redis collection was found outside a Redis database.
    has_stray_collections: bool,
}

/// Reads a page of the size that the limiter allows, with each entry's remaining TTL.
async fn read_page(
    limiter: &Limiter,
    scan: &Scan,
    cursor: Option<Cursor>,
) -> kv_client::Result<(Page, Vec<TimeToLive>)> {
    let read = |bytes, timeout| {
        let request = scan.clone().page_bytes(bytes).timeout(timeout).page(cursor.clone());
        async move {
            let (page, ttls) = request.with_ttl().await?;
            let bytes = page.entries.iter().map(|entry| entry.key.len() + entry.value.len() + ENTRY_COST_BYTES).sum();
            Ok(((page, ttls), bytes))
        }
    };
    limiter.read(read).await
}

/// The start of the JSON document. It is printed with the first entries, so a scan that fails at once prints nothing.
fn json_opening() -> String {
    format!("{{\"format\":{JSON_FORMAT},\"entries\":[")
}

impl Context {
    /// Runs `scan`.
    pub(crate) async fn scan(&self, args: &ScanArgs) -> Result<Exit, Failure> {
        if args.count {
            return self.count_keys(args).await;
        }
        let mut left = args.limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
        let mut cursor = args.cursor.as_deref().map(decode_cursor).transpose()?;
        let scan = self.bounded_scan(args)?;
        if cursor.is_some() && self.global.consistency == ConsistencyArg::Now {
            return Err(Failure::usage("--cursor must continue in the snapshot of its scan, not in snapshot:now")
                .advise("repeat the command with --consistency snapshot:TIMESTAMP as that scan printed it"));
        }
        // All pages read one snapshot.
        let consistency = self.consistency().await?;
        let scan = scan.consistency(consistency);
        let mut buffer = RowBuffer::default();
        let limiter = Limiter::new(self.global.timeout);
        loop {
            let scan = scan.clone().page_size(left.min(PAGE_ENTRIES));
            let (page, ttls) = match read_page(&limiter, &scan, cursor.take()).await {
                Ok(read) => read,
                Err(error) => {
                    self.show_entries(args, &mut buffer)?;
                    return Err(error.read("scan"));
                }
            };
            let is_redis = self.holds_redis_rows("scan").await?;
            let (hidden, entries): (Vec<_>, Vec<_>) =
                page.entries.into_iter().zip(ttls).partition(|(entry, _)| self.is_hidden_row(&entry.key, is_redis));
            left = left.saturating_sub(entries.len());
            buffer.hidden += hidden.len();
            buffer.has_stray_collections |= entries.iter().any(|(entry, _)| self.is_stray_collection(&entry.value));
            buffer.bytes += entries.iter().map(|(entry, _)| entry.value.len()).sum::<usize>();
            buffer.entries.extend(entries);
            cursor = page.next;
            let is_over = left == 0 || cursor.is_none();
            // A page ends at a shard boundary, so combine small pages.
            let has_enough_rows = self.output.style.width.is_none() || buffer.entries.len() >= TERMINAL_ROWS_MIN;
            let is_full = buffer.entries.len() >= PAGE_ENTRIES || (buffer.bytes >= BUFFER_BYTES_MAX && has_enough_rows);
            if is_over || is_full {
                self.show_entries(args, &mut buffer)?;
            }
            if is_over {
                break;
            }
        }
        let cursor = cursor.map(|cursor| URL_SAFE_NO_PAD.encode(cursor.as_bytes()));
        let snapshot = if let Consistency::Snapshot { at } = consistency { Some(at.0.to_string()) } else { None };
        if self.output.is_json() || cursor.is_some() {
            self.keep_snapshot();
        }
        if self.output.is_json() {
            let cursor = cursor.map_or(Value::Null, Value::from);
            let snapshot = snapshot.map_or_else(String::new, |at| format!(",\"snapshot\":\"{at}\""));
            let opening = if buffer.printed == 0 { json_opening() } else { String::new() };
            self.output.raw(format!("{opening}],\"cursor\":{cursor}{snapshot}}}\n").as_bytes())?;
        } else {
            self.output.note(&human::count(buffer.printed, "key"));
            if buffer.hidden > 0 {
                let rows = human::count(buffer.hidden, "internal row");
                self.output.note(&format!("and {rows} of Redis data, which -o json includes"));
            }
            if buffer.has_stray_collections {
                self.note_stray_collections();
            }
            if let Some(cursor) = cursor {
                let snapshot = snapshot.map_or_else(String::new, |at| format!("--consistency snapshot:{at} "));
                self.output.note(&format!("there is more: repeat the command with {snapshot}--cursor {cursor}"));
            }
        }
        Ok(Exit::Ok)
    }

    /// Runs `get --prefix`.
    pub(super) async fn get_prefix(&self, prefix: Option<String>) -> Result<Exit, Failure> {
        if self.global.output == Some(Format::Value) {
            return Err(Failure::usage("-o value applies only to a single key: use table or json"));
        }
        self.scan(&ScanArgs { prefix, ..ScanArgs::default() }).await
    }

    async fn count_keys(&self, args: &ScanArgs) -> Result<Exit, Failure> {
        let scan = self.bounded_scan(args)?.consistency(self.consistency().await?);
        let scan = if self.holds_redis_rows("count").await? {
            let bound = |text: &Option<String>| self.key(text.as_deref().unwrap_or_default());
            let range = redis_key_range(&bound(&args.prefix)?, &bound(&args.start)?, &bound(&args.end)?);
            range.map(|range| scan.prefix("").start(range.start()).end(range.end()))
        } else {
            Some(scan)
        };
        let count = match scan {
            Some(scan) => scan.count().await.map_err(|error| error.read("count"))?,
            None => 0,
        };
        self.output.show(json!({ "count": count }), |_| count.to_string())?;
        Ok(Exit::Ok)
    }

    fn bounded_scan(&self, args: &ScanArgs) -> Result<Scan, Failure> {
        let mut scan = self.here().scan();
        if let Some(prefix) = &args.prefix {
            scan = scan.prefix(self.key(prefix)?);
        }
        if let Some(pattern) = &args.pattern {
            let bytes = self.key(pattern)?;
            check_pattern(&bytes).map_err(|why| Failure::usage(format!("--match {}: {why}", self.show_key(&bytes))))?;
            scan = scan.matching(bytes);
        }
        if let Some(start) = &args.start {
            scan = scan.start(self.key(start)?);
        }
        if let Some(end) = &args.end {
            scan = scan.end(self.key(end)?);
        }
        if args.user_keys_only {
            scan = scan.user_keys_only();
        }
        if args.reverse {
            scan = scan.reverse();
        }
        Ok(if args.keys_only { scan.keys_only() } else { scan })
    }

    fn show_entries(&self, args: &ScanArgs, buffer: &mut RowBuffer) -> Result<(), Failure> {
        let entries = std::mem::take(&mut buffer.entries);
        let printed = buffer.printed;
        buffer.printed += entries.len();
        buffer.bytes = 0;
        if entries.is_empty() {
            return Ok(());
        }
        if self.output.is_json() {
            let document = |(entry, ttl): &(Entry, TimeToLive)| {
                Value::Object(timed_json(entry, *ttl, !args.keys_only)).to_string()
            };
            let text = entries.iter().map(document).collect::<Vec<_>>().join(",\n");
            let separator = if printed > 0 { ",\n".to_owned() } else { json_opening() };
            return self.output.raw(format!("{separator}{text}").as_bytes());
        }
        let had_ttl = buffer.has_ttl;
        buffer.has_ttl |= entries.iter().any(|(_, ttl)| *ttl != TimeToLive::Forever);
        let style = self.output.style;
        let on_terminal = style.width.is_some();
        let mut names = vec!["KEY"];
        names.extend((!args.keys_only).then_some("VALUE~"));
        names.extend([">VERSION?", "WRITTEN?"]);
        names.extend(buffer.has_ttl.then_some(">TTL"));
        let mut grid = Grid::new(&names).after(std::mem::take(&mut buffer.last_keys));
        for (entry, ttl) in &entries {
            let key = self.show_key(&entry.key);
            buffer.last_keys.extend(on_terminal.then(|| key.clone()));
            let mut row: Vec<Text> = vec![key.into()];
            if !args.keys_only {
                let value = self.redis_placeholder(&entry.value).unwrap_or_else(|| self.display_value(&entry.value));
                row.push(if on_terminal { values::shorten(&value, VALUE_CHARS_MAX) } else { value }.into());
            }
            row.extend([entry.version.0.into(), written(entry.version.0).into()]);
            row.extend(buffer.has_ttl.then(|| lifetime::left(*ttl).unwrap_or_else(|| NOTHING.to_owned()).into()));
            grid.row(row);
        }
        let text = grid.render(style);
        // Repeat the header when the TTL column appears.
        let has_header = printed > 0 && had_ttl == buffer.has_ttl;
        let shown = if has_header { text.split_once('\n').map_or("", |(_, rows)| rows) } else { &text };
        self.output.raw(format!("{shown}\n").as_bytes())
    }
}

/// Refuses patterns that would silently match other keys than intended.
fn check_pattern(pattern: &[u8]) -> Result<(), &'static str> {
    let mut bytes = pattern.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'[' => check_class(&mut bytes)?,
            _ => {}
        }
    }
    Ok(())
}

/// Checks a character class, starting after its opening bracket.
fn check_class(bytes: &mut std::slice::Iter<'_, u8>) -> Result<(), &'static str> {
    if bytes.as_slice().starts_with(b"!") {
        return Err("[! is ambiguous: write [^a] for all but a, or [\\!a] for ! and a");
    }
    let is_negated = bytes.as_slice().starts_with(b"^");
    let mut listed = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            b']' if listed == usize::from(is_negated) => {
                return Err("[] matches nothing; write \\] for a ] inside [...]");
            }
            b']' => return Ok(()),
            b'\\' => drop(bytes.next()),
            _ => {}
        }
        listed += 1;
    }
    Err("a [ is never closed; write \\[ for the character itself")
}

fn decode_cursor(text: &str) -> Result<Cursor, Failure> {
    let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| {
        Failure::usage("the cursor is invalid: copy it exactly as the last scan printed it")
            .advise("omit --cursor to restart the scan")
    })?;
    Ok(Cursor::from_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_pattern_is_refused() {
        for pattern in ["user:*", "[a-z]?", "[^a]", r"\[a", r"[\]]", r"[\!a]", "a]", "[a!]", "[^^]", "", r"a\"] {
            assert_eq!(check_pattern(pattern.as_bytes()), Ok(()), "{pattern}");
        }
        for (pattern, part) in [
            ("a[bc", "never closed"),
            (r"[a\]", "never closed"),
            ("[", "never closed"),
            ("x[!a]", "[^a]"),
            ("[]a]", "nothing"),
            ("[^]", "nothing"),
        ] {
            let error = check_pattern(pattern.as_bytes()).unwrap_err();
            assert!(error.contains(part), "{pattern}: {error}");
        }
    }
}
