//! `scan`: lists keys, page by page.
//!
//! Invariants: memory holds about one page, however long the scan; a JSON document is written as it comes.
//!
//! Not here: pages and cursors themselves (kv-client, scan).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kv_client::{Consistency, Cursor, Entry, Scan, TimeToLive};
use serde_json::Value;

use crate::commands::data::put_get_del::{timed_json, written};
use crate::context::Context;
use crate::context::options::Promise;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::lifetime;
use crate::io::output::{Grid, JSON_FORMAT, Text};
use crate::io::values;
use kv_view::human::{self, NOTHING};

/// Rows that get a common column width, and entries asked for at once.
const PAGE: usize = 1000;

/// Bytes of values after which rows are shown without waiting for a whole page.
const SHOWN_BYTES: usize = 1 << 20;

/// Characters of a value on a terminal; `get` shows all of it.
const VALUE_SHOWN: usize = 60;

/// `scan`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ScanArgs {
    /// Only keys that begin so, in --key-encoding
    #[arg(long, short, conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
    /// Only keys like this: * is any text, ? one byte, [a-z] one of some, [^a-z] one of the others; \ takes the next as it is
    #[arg(long = "match", value_name = "PATTERN")]
    pattern: Option<String>,
    /// First key, inclusive
    #[arg(long)]
    start: Option<String>,
    /// Last key, exclusive
    #[arg(long)]
    end: Option<String>,
    /// Most keys; the cursor for the rest is printed
    #[arg(long, short = 'n', value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Go on where a scan with the same bounds ended
    #[arg(long)]
    cursor: Option<String>,
    /// Leave the values out
    #[arg(long)]
    keys_only: bool,
}

/// Entries that are shown together, so that their columns are the same.
#[derive(Default)]
struct Waiting {
    entries: Vec<(Entry, TimeToLive)>,
    /// Of their values.
    bytes: usize,
    /// Entries shown before.
    printed: usize,
    /// Whether a column says when keys expire: from the first that does.
    has_ttl: bool,
    /// Rows of a database of Redis that are no keys, and were left out.
    inner: usize,
    /// Whether a Redis collection was found outside a Redis database.
    has_stray_collections: bool,
}

impl Context {
    /// `scan`.
    pub(crate) async fn scan(&self, args: &ScanArgs) -> Result<Exit, Failure> {
        let mut left = args.limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
        let mut cursor = args.cursor.as_deref().map(decode_cursor).transpose()?;
        let scan = self.bounded_scan(args)?;
        if cursor.is_some() && self.global.consistency == Promise::Now {
            return Err(Failure::usage("a cursor goes on in the snapshot that its scan read, not in one of now")
                .advise("repeat the command with --consistency snapshot:TIMESTAMP as that scan printed it"));
        }
        // All pages read one snapshot.
        let consistency = self.consistency().await?;
        let scan = scan.consistency(consistency);
        let mut waiting = Waiting::default();
        if self.output.is_json() {
            self.output.raw(format!("{{\"format\":{JSON_FORMAT},\"entries\":[").as_bytes())?;
        }
        loop {
            let page = scan.clone().page_size(left.min(PAGE)).page(cursor.take());
            let (page, ttls) = match page.with_ttl().await {
                Ok(read) => read,
                Err(error) => {
                    self.show_entries(args, &mut waiting)?;
                    return Err(error.read("scan"));
                }
            };
            let (inner, entries): (Vec<_>, Vec<_>) =
                page.entries.into_iter().zip(ttls).partition(|(entry, _)| self.is_inner_row(&entry.key));
            left = left.saturating_sub(entries.len());
            waiting.inner += inner.len();
            waiting.has_stray_collections |= entries.iter().any(|(entry, _)| self.is_stray_collection(&entry.value));
            waiting.bytes += entries.iter().map(|(entry, _)| entry.value.len()).sum::<usize>();
            waiting.entries.extend(entries);
            cursor = page.next;
            let is_over = left == 0 || cursor.is_none();
            // A page ends with its shard: small ones are shown together.
            if is_over || waiting.entries.len() >= PAGE || waiting.bytes >= SHOWN_BYTES {
                self.show_entries(args, &mut waiting)?;
            }
            if is_over {
                break;
            }
        }
        let cursor = cursor.map(|cursor| URL_SAFE_NO_PAD.encode(cursor.as_bytes()));
        let snapshot = if let Consistency::Snapshot { at } = consistency { Some(at.0.to_string()) } else { None };
        if self.output.is_json() {
            let cursor = cursor.map_or(Value::Null, Value::from);
            let snapshot = snapshot.map_or_else(String::new, |at| format!(",\"snapshot\":\"{at}\""));
            self.output.raw(format!("],\"cursor\":{cursor}{snapshot}}}\n").as_bytes())?;
        } else {
            self.output.note(&human::count(waiting.printed, "key"));
            if waiting.inner > 0 {
                let rows = human::count(waiting.inner, "inner row");
                self.output.note(&format!("and {rows} of the types of Redis, which -o json lists too"));
            }
            if waiting.has_stray_collections {
                self.note_stray_collections();
            }
            if let Some(cursor) = cursor {
                let snapshot = snapshot.map_or_else(String::new, |at| format!("--consistency snapshot:{at} "));
                self.output.note(&format!("there is more: repeat the command with {snapshot}--cursor {cursor}"));
            }
        }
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
        Ok(if args.keys_only { scan.keys_only() } else { scan })
    }

    fn show_entries(&self, args: &ScanArgs, waiting: &mut Waiting) -> Result<(), Failure> {
        let entries = std::mem::take(&mut waiting.entries);
        let printed = waiting.printed;
        waiting.printed += entries.len();
        waiting.bytes = 0;
        if entries.is_empty() {
            return Ok(());
        }
        if self.output.is_json() {
            let document = |(entry, ttl): &(Entry, TimeToLive)| {
                Value::Object(timed_json(entry, *ttl, !args.keys_only)).to_string()
            };
            let text = entries.iter().map(document).collect::<Vec<_>>().join(",\n");
            let separator = if printed > 0 { ",\n" } else { "" };
            return self.output.raw(format!("{separator}{text}").as_bytes());
        }
        let had_ttl = waiting.has_ttl;
        waiting.has_ttl |= entries.iter().any(|(_, ttl)| *ttl != TimeToLive::Forever);
        let look = self.output.look;
        let on_terminal = look.width.is_some();
        let mut names = vec!["KEY"];
        names.extend((!args.keys_only).then_some("VALUE"));
        names.extend([">VERSION?", "WRITTEN?"]);
        names.extend(waiting.has_ttl.then_some(">TTL"));
        let mut grid = Grid::new(&names);
        for (entry, ttl) in &entries {
            let mut row: Vec<Text> = vec![self.show_key(&entry.key).into()];
            if !args.keys_only {
                let value =
                    self.typed_instead(&entry.value).unwrap_or_else(|| self.global.value_encoding.show(&entry.value));
                row.push(if on_terminal { values::shorten(&value, VALUE_SHOWN) } else { value }.into());
            }
            row.extend([entry.version.0.into(), written(entry.version.0).into()]);
            row.extend(waiting.has_ttl.then(|| lifetime::left(*ttl).unwrap_or_else(|| NOTHING.to_owned()).into()));
            grid.row(row);
        }
        let text = grid.render(look);
        // The columns are named again once there is one more.
        let is_named = printed > 0 && had_ttl == waiting.has_ttl;
        let shown = if is_named { text.split_once('\n').map_or("", |(_, rows)| rows) } else { &text };
        self.output.raw(format!("{shown}\n").as_bytes())
    }
}

/// Refuses a pattern that would silently find other keys than its author means.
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

/// What follows an opening bracket.
fn check_class(bytes: &mut std::slice::Iter<'_, u8>) -> Result<(), &'static str> {
    if bytes.as_slice().starts_with(b"!") {
        return Err("[! could mean two things: write [^a] for all but a, or [\\!a] for ! and a");
    }
    let is_negated = bytes.as_slice().starts_with(b"^");
    let mut listed = 0;
    while let Some(byte) = bytes.next() {
        match byte {
            b']' if listed == usize::from(is_negated) => {
                return Err("[] stands for nothing; write \\] for a ] inside of [...]");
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
        Failure::usage("the cursor is damaged: copy it as the last scan printed it")
            .advise("leave --cursor out to begin again")
    })?;
    Ok(Cursor::from_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_that_cannot_be_meant_is_refused() {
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
