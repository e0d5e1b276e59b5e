//! Hashes the entries of a source as they are read, to issue and to verify resume tokens.
//!
//! Invariants:
//! - the token of a line covers only the entries before it, so the user may correct that line and later ones;
//! - with `--from-line`, no entry is released for writing before the token is verified.

use std::collections::VecDeque;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::destination::Identity;
use super::token::ResumeToken;
use crate::io::exit::Failure;

/// The options that resume a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resumption<'a> {
    pub(crate) from_line: u64,
    pub(crate) from_key: Option<&'a [u8]>,
    pub(crate) token: Option<ResumeToken>,
}

/// The hash of the entries before a line.
#[derive(Clone, Copy, Debug)]
struct Checkpoint {
    line: u64,
    digest: u64,
}

/// A running hash of a source.
#[derive(Debug)]
pub(crate) struct SourceProof {
    /// The line at which reading begins: with a token, that of the first run.
    first_line: u64,
    from_line: u64,
    /// The token of the interrupted run until it is verified, and the options that go with it.
    unverified: Option<(ResumeToken, String)>,
    /// The hash of all entries so far.
    digest: u64,
    /// One for each line that was read and that a hint may still name.
    checkpoints: VecDeque<Checkpoint>,
    last_line: Option<u64>,
    restart_hint: &'static str,
}

impl SourceProof {
    /// `prefix` is put before each key. Fails if the token belongs to other options.
    pub(crate) fn new(given: Resumption<'_>, prefix: &[u8], restart_hint: &'static str) -> Result<Self, Failure> {
        let Resumption { from_line, from_key, token } = given;
        let refused = |option: &str| {
            let failure = Failure::usage(format!("this --resume-token belongs to {option}"));
            Err(failure.advise("pass the options of the latest hint, or omit the token to resume without its checks"))
        };
        let unverified = match (token, from_key) {
            (None, _) => None,
            (Some(ResumeToken { end_line: Some(end), .. }), _) if end != from_line => {
                return refused(&format!("--from-line {end}"));
            }
            (Some(token @ ResumeToken { end_line: Some(end), .. }), _) => Some((token, line_option(end))),
            (Some(token), Some(key)) => Some((token, key_option(key))),
            (Some(_), None) => return refused("--from-key"),
        };
        Ok(Self {
            first_line: token.map_or(from_line, |token| token.first_line),
            from_line,
            unverified,
            digest: xxh3_64(prefix),
            checkpoints: VecDeque::new(),
            last_line: None,
            restart_hint,
        })
    }

    /// Returns the line from which entries must be passed to [`Self::read`].
    pub(crate) fn first_line(&self) -> u64 {
        self.first_line
    }

    /// Adds content that every token covers. Call it before the first entry.
    pub(crate) fn include(&mut self, content: &[u8]) {
        self.digest = xxh3_64_with_seed(content, self.digest);
    }

    /// Adds the next entry, and returns whether this run writes it. Fails if the skipped entries have changed.
    pub(crate) fn read(&mut self, line: u64, parts: &[&[u8]]) -> Result<bool, Failure> {
        let is_written = line >= self.from_line;
        if is_written && self.unverified.as_ref().is_some_and(|(token, _)| token.end_line.is_some()) {
            self.verify()?;
        }
        if is_written && self.last_line.replace(line) != Some(line) {
            self.checkpoints.push_back(Checkpoint { line, digest: self.digest });
        }
        parts.iter().for_each(|part| self.include(part));
        Ok(is_written)
    }

    /// Compares the entries so far with the token, unless that is done. Call it at the end of the source.
    pub(crate) fn verify(&mut self) -> Result<(), Failure> {
        match self.unverified.take() {
            Some((token, option)) if token.digest != self.digest => {
                let why = format!("{option} would skip other entries than the interrupted run has written");
                let why = format!("{why}: the source, or an option that selects its entries, has changed");
                Err(Failure::no("SOURCE_CHANGED", why).advise(self.restart_hint))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Declares that no later hint names a line before this one.
    pub(crate) fn forget_before(&mut self, line: u64) {
        self.checkpoints.drain(..self.checkpoints.partition_point(|checkpoint| checkpoint.line < line));
    }

    /// Returns the number of lines for which a hash is kept.
    pub(crate) fn remembered_lines(&self) -> usize {
        self.checkpoints.len()
    }

    /// Returns the options that resume at a line. All entries before it must have been read and written.
    pub(crate) fn options_for_line(&self, line: u64, keyspace: Option<Identity>) -> String {
        let line = line.max(self.from_line);
        let next = self.checkpoints.get(self.checkpoints.partition_point(|checkpoint| checkpoint.line < line));
        self.options(&line_option(line), keyspace, Some(line), next.map_or(self.digest, |next| next.digest))
    }

    /// Returns the options that resume at a key. The whole source must have been read.
    pub(crate) fn options_for_key(&self, key: &[u8], keyspace: Option<Identity>) -> String {
        self.options(&key_option(key), keyspace, None, self.digest)
    }

    fn options(&self, option: &str, keyspace: Option<Identity>, end_line: Option<u64>, digest: u64) -> String {
        // A new token would vouch for the entries that this run has skipped without having checked them yet.
        if let Some((token, option)) = &self.unverified {
            return format!("{option} --resume-token {token}");
        }
        let token = keyspace.map(|keyspace| ResumeToken { keyspace, first_line: self.first_line, end_line, digest });
        token.map_or_else(|| option.to_owned(), |token| format!("{option} --resume-token {token}"))
    }
}

fn line_option(line: u64) -> String {
    format!("--from-line {line}")
}

fn key_option(key: &[u8]) -> String {
    format!("--from-key {}", hex::encode(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYSPACE: Option<Identity> = Some(Identity { cluster: 1, id: 2, generation: Some(3) });

    /// Starts a run with the options of a hint.
    fn start(options: &str) -> Result<SourceProof, Failure> {
        let value = |name: &str| options.split(' ').skip_while(|word| *word != name).nth(1);
        let key = value("--from-key").map(|key| hex::decode(key).unwrap());
        let given = Resumption {
            from_line: value("--from-line").map_or(1, |line| line.parse().unwrap()),
            from_key: key.as_deref(),
            token: value("--resume-token").map(|token| token.parse().unwrap()),
        };
        SourceProof::new(given, b"", "start again")
    }

    /// Reads a source whose lines are separated by `|`, and in which each character is an entry. Returns the entries
    /// to write.
    fn run(options: &str, source: &str) -> Result<(String, SourceProof), Failure> {
        let mut proof = start(options)?;
        let mut written = String::new();
        for (line, entries) in (1..).zip(source.split('|')) {
            for entry in entries.bytes() {
                if line >= proof.first_line() && proof.read(line, &[&[entry]])? {
                    written.push(entry.into());
                }
            }
        }
        proof.verify()?;
        Ok((written, proof))
    }

    #[test]
    fn a_token_covers_exactly_the_entries_before_its_line() {
        let (_, mut proof) = run("", "a|bc||de|f").unwrap();
        for (line, rest) in (1..).zip(["abcdef", "bcdef", "def", "def", "f", ""]) {
            proof.forget_before(line);
            let options = proof.options_for_line(line, KEYSPACE);
            assert_eq!(run(&options, "a|bc||de|f").unwrap().0, rest, "{options}");
            assert_eq!(run(&options, "a|bc||Xe|f").is_ok(), line <= 4, "{options}");
            assert_eq!(run(&options, "a|b").is_ok(), line <= 2, "{options}");
        }
    }

    #[test]
    fn a_later_token_covers_all_runs_but_not_the_lines_that_the_user_skipped() {
        let first = run("--from-line 2", "a|b|c|d|e").unwrap().1.options_for_line(3, KEYSPACE);
        let second = run(&first, "a|b|c|d|e").unwrap().1.options_for_line(5, KEYSPACE);
        assert_eq!(run(&second, "X|b|c|d|Y").unwrap().0, "Y");
        assert!(run(&second, "a|X|c|d|e").is_err() && run(&second, "a|b|c|X|e").is_err());
        let moved = start(&second.replace("--from-line 5", "--from-line 6")).unwrap_err();
        assert!(moved.to_string().contains("belongs to --from-line 5"), "{moved}");
    }

    #[test]
    fn the_token_of_a_key_covers_the_whole_source_and_is_repeated_until_it_is_verified() {
        let options = run("", "a|b|c").unwrap().1.options_for_key(b"b", KEYSPACE);
        assert!(run(&options, "a|b|c").is_ok() && run(&options, "a|b|c|a").is_err());
        let mut unsorted = start(&options).unwrap();
        assert_eq!(unsorted.read(1, &[b"X"]), Ok(true));
        assert_eq!(unsorted.options_for_line(2, KEYSPACE), options);
    }
}
