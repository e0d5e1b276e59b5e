//! Translates replicated writes into commands that have the same effect in the cluster.
//!
//! For example, `HSETEX h FNX PXAT 7 FIELDS 1 f v` becomes `HSET h f v` and `HPEXPIREAT h 7 FIELDS 1 f`.
//!
//! Invariants:
//! - conditions (`NX`, `IFEQ`, `FXX`) are dropped, because a primary replicates a conditional write only if it was
//!   applied (the exceptions are `XADD ... IDMP`, and `HEXPIRE`, whose condition applies to each field);
//! - an effect that has no equivalent is returned as a loss;
//! - a command with an unknown name or option stays unchanged, so the cluster refuses it and the report names it.
//!
//! Not here: expiry times of keys (changes).

use bytes::Bytes;
use kv_dumps::redis::Payload;
use kv_proto::limits::KEY_BYTES_MAX;

use super::parts::ELEMENTS_MAX;
use super::rebuild;
use super::report::reason;
use crate::commands::data::redis::kind::STRING_BYTES_MAX;
use crate::commands::data::redis::replies::{Words, words};

const DELETE_ENTRIES_SCRIPT: &str = include_str!("delete_entries.lua");

/// The replacement for one replicated write.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Translation {
    pub(crate) commands: Vec<Words>,
    /// The reason and the key of each effect that the commands do not have.
    pub(super) losses: Vec<(&'static str, Bytes)>,
}

impl Translation {
    fn of(command: Words) -> Self {
        Self { commands: vec![command], losses: Vec::new() }
    }

    fn losing(mut self, why: &'static str, key: &Bytes) -> Self {
        self.losses.push((why, key.clone()));
        self
    }
}

/// Translates a write whose name is in capitals.
pub(super) fn translate(words: Words) -> Translation {
    equivalent(&words).unwrap_or_else(|| Translation::of(words))
}

/// Returns the translation, or `None` if the command is sent unchanged.
fn equivalent(words: &[Bytes]) -> Option<Translation> {
    let (name, arguments) = words.split_first()?;
    let (key, rest) = arguments.split_first()?;
    match &**name {
        b"SET" => set_strings(arguments.get(..2)?, arguments.get(2..)?),
        b"MSETEX" => {
            let (pairs, options) = counted(arguments, 2)?;
            set_strings(pairs, options)
        }
        // One oversized pair must not fail the others.
        b"MSET" | b"MSETNX" if has_oversized_pair(arguments) => set_strings(arguments, &[]),
        // Unlike MSETNX, MSET can be split into several requests.
        b"MSETNX" => Some(Translation::of([words!["MSET"], arguments.to_vec()].concat())),
        b"DEL" | b"UNLINK" if arguments.iter().any(|key| key.len() > KEY_BYTES_MAX) => Some(delete(arguments)),
        b"DELEX" | b"DELIFEQ" => Some(delete(std::slice::from_ref(key))),
        b"RESTORE" | b"RESTORE-ASKING" => restore(key, rest),
        b"BITOP" => combine_bits(arguments),
        b"HSETEX" => set_fields(key, rest),
        b"HGETDEL" => Some(Translation::of([words!["HDEL", key], listed(rest, "FIELDS", 1)?.0.to_vec()].concat())),
        b"HEXPIRE" | b"HPEXPIRE" | b"HEXPIREAT" | b"HPEXPIREAT" => {
            let (names, options) = listed(rest, "FIELDS", 1)?;
            let head = [words![name, key], options].concat();
            Some(Translation { commands: rebuild::for_fields(&head, names), losses: Vec::new() })
        }
        // PFDEBUG changes only the encoding.
        b"PFDEBUG" => Some(Translation::default()),
        b"XADD" | b"XTRIM" => add_or_trim(name, key, rest),
        b"XDELEX" => delete_entries(key, None, rest),
        b"XACKDEL" => delete_entries(key, Some(rest.first()?), rest.get(1..)?),
        b"XNACK" => Some(Translation::default().losing(reason::UNOWNED_PENDING, key)),
        b"XCFGSET" | b"XIDMPRECORD" => Some(Translation::default().losing(reason::IDEMPOTENCY, key)),
        _ => None,
    }
}

fn has_oversized_pair(pairs: &[Bytes]) -> bool {
    pairs.as_chunks::<2>().0.iter().any(|[key, value]| key.len() > KEY_BYTES_MAX || value.len() > STRING_BYTES_MAX)
}

/// Returns one SET for each key and value.
fn set_strings(pairs: &[Bytes], options: &[Bytes]) -> Option<Translation> {
    let expiry = expiry_option(options)?;
    let mut translation = Translation::default();
    for [key, value] in pairs.as_chunks::<2>().0 {
        if key.len() > KEY_BYTES_MAX {
            translation = translation.losing(reason::LARGE_KEY, key);
        } else if value.len() > STRING_BYTES_MAX {
            // As in a snapshot, the key is then missing. Its previous value would be wrong.
            translation.commands.push(words!["DEL", key]);
            translation = translation.losing(reason::LARGE_STRING, key);
        } else {
            translation.commands.push([&["SET".into(), key.clone(), value.clone()], expiry].concat());
        }
    }
    Some(translation)
}

/// Skips oversized keys, which the cluster never stored and for which it would refuse the whole command.
fn delete(keys: &[Bytes]) -> Translation {
    let stored = keys.iter().filter(|key| key.len() <= KEY_BYTES_MAX);
    Translation { commands: stored.map(|key| words!["DEL", key]).collect(), losses: Vec::new() }
}

/// Replaces the key by the value of the payload.
fn restore(key: &Bytes, arguments: &[Bytes]) -> Option<Translation> {
    let [ttl, payload, options @ ..] = arguments else { return None };
    // If the value cannot be stored, the key is missing. Its previous value would be wrong.
    let mut translation = delete(std::slice::from_ref(key));
    let Ok(Payload { value, had_idempotency, .. }) = Payload::read(payload) else {
        return Some(translation.losing(reason::UNKNOWN_PAYLOAD, key));
    };
    if let Some(why) = rebuild::obstacle(key, &value) {
        return Some(translation.losing(why, key));
    }
    translation.losses.extend(rebuild::losses(&value, had_idempotency).map(|why| (why, key.clone())));
    translation.commands.extend(rebuild::commands(key, value));
    if ttl != "0" {
        // Since Redis 7 a primary replicates every TTL as ABSTTL.
        let expire = if options.iter().any(|option| is(option, "ABSTTL")) { "PEXPIREAT" } else { "PEXPIRE" };
        translation.commands.push(words![expire, key, ttl]);
    }
    Some(translation)
}

/// Returns the BITOP operators of Redis 8.2 as steps of AND, OR and XOR, because nodes up to 07e7b54f lack them.
/// Returns `None` if the steps would need a temporary key.
fn combine_bits(arguments: &[Bytes]) -> Option<Translation> {
    let [operator, target, sources @ ..] = arguments else { return None };
    let (first, others) = sources.split_first()?;
    let start = |operator: &str, sources: &[Bytes]| [words!["BITOP", operator, target], sources.to_vec()].concat();
    let with_first = |operator: &str| words!["BITOP", operator, target, target, first];
    let commands = match operator.to_ascii_uppercase().as_slice() {
        b"ONE" if sources.len() <= 2 => vec![start("XOR", sources)],
        // The first step would overwrite a source that the later steps read.
        _ if target == first => return None,
        b"ANDOR" => vec![start("OR", others), with_first("AND")],
        b"DIFF" => vec![start("OR", others), with_first("AND"), with_first("XOR")],
        b"DIFF1" => vec![start("OR", sources), with_first("XOR")],
        _ => return None,
    };
    Some(Translation { commands, losses: Vec::new() })
}

fn set_fields(key: &Bytes, arguments: &[Bytes]) -> Option<Translation> {
    let (pairs, options) = listed(arguments, "FIELDS", 2)?;
    let mut translation = Translation::of([words!["HSET", key], pairs.to_vec()].concat());
    match expiry_option(&options)? {
        [] => {}
        [unit, time] => {
            let commands = [("EX", "HEXPIRE"), ("PX", "HPEXPIRE"), ("EXAT", "HEXPIREAT"), ("PXAT", "HPEXPIREAT")];
            let (_, expire) = commands.into_iter().find(|(known, _)| is(unit, known))?;
            let names: Words = pairs.iter().step_by(2).cloned().collect();
            translation.commands.extend(rebuild::for_fields(&[expire.into(), key.clone(), time.clone()], &names));
        }
        _ => {
            let head = words!["HSETEX", key, "KEEPTTL", "FIELDS", (pairs.len() / 2).to_string()];
            translation = Translation::of([head, pairs.to_vec()].concat());
        }
    }
    Some(translation)
}

/// Extracts the expiry option of SET, MSETEX or HSETEX: `KEEPTTL`, a unit with its time, or nothing. Returns `None` if
/// an option is unknown.
fn expiry_option(mut options: &[Bytes]) -> Option<&[Bytes]> {
    let mut expiry: &[Bytes] = &[];
    while let Some(name) = options.first() {
        let (length, is_expiry) = match name.to_ascii_uppercase().as_slice() {
            b"NX" | b"XX" | b"FNX" | b"FXX" | b"GET" => (1, false),
            b"IFEQ" | b"IFNE" | b"IFDEQ" | b"IFDNE" => (2, false),
            b"KEEPTTL" => (1, true),
            b"EX" | b"PX" | b"EXAT" | b"PXAT" => (2, true),
            _ => return None,
        };
        let option = options.split_off(..length)?;
        if is_expiry {
            expiry = option;
        }
    }
    Some(expiry)
}

/// Translates XADD and XTRIM, whose options precede the entry ID.
fn add_or_trim(name: &Bytes, key: &Bytes, mut rest: &[Bytes]) -> Option<Translation> {
    let mut translation = Translation::default();
    let mut command = vec![name.clone(), key.clone()];
    let mut trim: &[Bytes] = &[];
    let mut policy = b"KEEPREF".to_vec();
    let mut is_idempotent = false;
    while let Some(option) = rest.first().map(|option| option.to_ascii_uppercase()) {
        match option.as_slice() {
            b"NOMKSTREAM" => command.extend_from_slice(rest.split_off(..1)?),
            b"MAXLEN" | b"MINID" => {
                let length = if matches!(&**rest.get(1)?, b"=" | b"~") { 3 } else { 2 };
                trim = rest.split_off(..length)?;
            }
            // The primary has made an approximate trim exact and left its LIMIT, which a client may send only with `~`.
            b"LIMIT" => rest = rest.get(2..)?,
            b"KEEPREF" | b"DELREF" | b"ACKED" => {
                policy = option;
                rest = rest.get(1..)?;
            }
            b"IDMP" | b"IDMPAUTO" => {
                rest = rest.get(if option == b"IDMP" { 3.. } else { 2.. })?;
                is_idempotent = true;
                translation = translation.losing(reason::IDEMPOTENCY, key);
            }
            _ => break,
        }
    }
    // A primary replaces `*` by the new entry's id. Redis 8.8 also replicates a duplicate that IDMP rejected, with its
    // `*`.
    if is_idempotent && rest.first().is_some_and(|id| id == "*") {
        return Some(translation);
    }
    if policy != b"KEEPREF" && !trim.is_empty() {
        translation = translation.losing(reason::TRIM_POLICY, key);
    }
    // With ACKED the primary keeps unacknowledged entries, which a plain trim would delete.
    if policy != b"ACKED" {
        command.extend_from_slice(trim);
    }
    command.extend_from_slice(rest);
    if command.len() > 2 {
        translation.commands.push(command);
    }
    Some(translation)
}

/// XDELEX, or XACKDEL with its group. Which entries they delete depends on the stream's groups, so a script decides.
fn delete_entries(key: &Bytes, group: Option<&Bytes>, arguments: &[Bytes]) -> Option<Translation> {
    let (ids, options) = listed(arguments, "IDS", 1)?;
    let policy = match options.as_slice() {
        [] => "KEEPREF",
        [given] => ["KEEPREF", "DELREF", "ACKED"].into_iter().find(|known| is(given, known))?,
        _ => return None,
    };
    let head = match group {
        None if policy == "KEEPREF" => words!["XDEL", key],
        None => words!["EVAL", DELETE_ENTRIES_SCRIPT, "1", key, policy, "XDELEX", ""],
        Some(group) => words!["EVAL", DELETE_ENTRIES_SCRIPT, "1", key, policy, "XACKDEL", group],
    };
    let commands = ids.chunks(ELEMENTS_MAX).map(|ids| [&head, ids].concat()).collect();
    Some(Translation { commands, losses: Vec::new() })
}

/// Splits `[OPTION...] KEYWORD COUNT ITEM... [OPTION...]` into the items, of `width` words each, and all options.
fn listed<'a>(arguments: &'a [Bytes], keyword: &str, width: usize) -> Option<(&'a [Bytes], Words)> {
    let (before, list) = arguments.split_at(arguments.iter().position(|word| is(word, keyword))?);
    let (items, after) = counted(list.get(1..)?, width)?;
    Some((items, [before, after].concat()))
}

/// Splits `COUNT ITEM... REST...` into the items, of `width` words each, and the rest.
fn counted(arguments: &[Bytes], width: usize) -> Option<(&[Bytes], &[Bytes])> {
    let (count, rest) = arguments.split_first()?;
    let count: usize = std::str::from_utf8(count).ok()?.parse().ok()?;
    rest.split_at_checked(count.checked_mul(width)?)
}

fn is(word: &[u8], keyword: &str) -> bool {
    word.eq_ignore_ascii_case(keyword.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the commands, then the losses. LONG stands for an oversized key and HUGE for an oversized value.
    fn translated(line: &str) -> String {
        let long = "k".repeat(KEY_BYTES_MAX + 1);
        let huge = if line.contains("HUGE") { "v".repeat(STRING_BYTES_MAX + 1) } else { String::new() };
        let line = line.replace("LONG", &long).replace("HUGE", &huge);
        let Translation { commands, losses } = translate(line.split(' ').map(|word| word.to_owned().into()).collect());
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let commands = commands.iter().map(|words| text(&words.join(&b' ')));
        let all: Vec<_> = commands.chain(losses.iter().map(|(why, key)| format!("{}: {why}", text(key)))).collect();
        all.join("; ").replace(&long, "LONG").replace(DELETE_ENTRIES_SCRIPT, "SCRIPT")
    }

    #[test]
    fn newer_commands_become_their_equivalents() {
        for (replicated, expected) in [
            ("SET k v IFEQ ex", "SET k v"),
            ("SET k v ifne px KEEPTTL", "SET k v KEEPTTL"),
            ("SET k v PXAT 7 IFDNE 0123456789abcdef", "SET k v PXAT 7"),
            ("MSETEX 2 a 1 nx 2 EXAT 7 XX", "SET a 1 EXAT 7; SET nx 2 EXAT 7"),
            ("MSETNX a 1 b 2", "MSET a 1 b 2"),
            ("DELEX k IFEQ v", "DEL k"),
            ("RESTORE k 0 \0\x01vPPCHECKSUM FREQ 7", "DEL k; SET k v"),
            ("RESTORE k 7 \x02\x01\x01vPPCHECKSUM REPLACE", "DEL k; SADD k v; PEXPIRE k 7"),
            ("RESTORE-ASKING k 7 \0\x01vPPCHECKSUM absttl", "DEL k; SET k v; PEXPIREAT k 7"),
            ("BITOP diff b a b c", "BITOP OR b b c; BITOP AND b b a; BITOP XOR b b a"),
            ("BITOP ONE a a b", "BITOP XOR a a b"),
            ("HSETEX h FXX KEEPTTL FIELDS 1 f 12.5", "HSETEX h KEEPTTL FIELDS 1 f 12.5"),
            ("HSETEX k FIELDS 1 f v PXAT 7", "HSET k f v; HPEXPIREAT k 7 FIELDS 1 f"),
            ("HPEXPIREAT k 7 FIELDS 1 f NX", "HPEXPIREAT k 7 NX FIELDS 1 f"),
            ("HSETEX fields fields 2 FIELDS 1 PXAT 2 FXX", "HSET fields FIELDS 1 PXAT 2"),
            ("HGETDEL h FIELDS 2 a b", "HDEL h a b"),
            ("HPERSIST h FIELDS 1 a", "HPERSIST h FIELDS 1 a"),
            ("XADD s NOMKSTREAM KEEPREF MAXLEN = 3 LIMIT 9 3-1 acked b", "XADD s NOMKSTREAM MAXLEN = 3 3-1 acked b"),
            ("XADD s ACKED 3-1 a b", "XADD s 3-1 a b"),
            ("XTRIM s MINID 5 KEEPREF", "XTRIM s MINID 5"),
            ("XDELEX s IDS 2 1-1 2-1", "XDEL s 1-1 2-1"),
            ("XDELEX s IDS 1 1-1 delref", "EVAL SCRIPT 1 s DELREF XDELEX  1-1"),
            ("XACKDEL s ids ACKED IDS 1 1-1", "EVAL SCRIPT 1 s ACKED XACKDEL ids 1-1"),
        ] {
            assert_eq!(translated(replicated), expected);
        }
    }

    #[test]
    fn an_effect_without_an_equivalent_is_a_loss() {
        for (replicated, commands, why) in [
            ("XADD k IDMP limit acked 1-1 a b", "XADD k 1-1 a b; ", reason::IDEMPOTENCY),
            ("XADD k IDMPAUTO p 1-1 a b", "XADD k 1-1 a b; ", reason::IDEMPOTENCY),
            ("XADD k IDMP p duplicate MAXLEN 1 * a b", "", reason::IDEMPOTENCY),
            ("RESTORE k 0 \x7fPPCHECKSUM", "DEL k; ", reason::UNKNOWN_PAYLOAD),
            ("RESTORE k 0 \x07\x01\0PPCHECKSUM", "DEL k; ", "a value of a module"),
            ("XADD k ACKED MAXLEN 1 1-1 a b", "XADD k 1-1 a b; ", reason::TRIM_POLICY),
            ("XTRIM k MAXLEN 1 ACKED", "", reason::TRIM_POLICY),
            ("XTRIM k MAXLEN 1 DELREF", "XTRIM k MAXLEN 1; ", reason::TRIM_POLICY),
            ("XNACK k g FAIL IDS 1 1-1", "", reason::UNOWNED_PENDING),
        ] {
            assert_eq!(translated(replicated), format!("{commands}k: {why}"));
        }
    }

    #[test]
    fn an_oversized_key_or_value_does_not_fail_the_other_keys_of_its_command() {
        let expected = "SET a 1; DEL b; SET c 4; b: a string above 64 MiB; LONG: a key above 4 KiB";
        assert_eq!(translated("MSET a 1 b HUGE LONG 3 c 4"), expected);
        assert_eq!(translated("UNLINK a LONG b"), "DEL a; DEL b");
    }

    #[test]
    fn a_bit_operation_that_needs_a_temporary_key_stays_unchanged() {
        for line in ["BITOP DIFF a a b", "BITOP ONE d a b c"] {
            assert_eq!(translated(line), line);
        }
    }

    #[test]
    fn unknown_options_and_wrong_counts_are_left_for_the_cluster_to_refuse() {
        for line in ["SET k v NEW", "SET k v IFEQ", "HSETEX h NEW FIELDS 1 f v", "MSETEX 2 a 1", "XDELEX s NEW IDS 1 1"]
        {
            assert_eq!(translated(line), line);
        }
    }
}
