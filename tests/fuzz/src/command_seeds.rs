//! Derives valid Redis commands from the syntax in the command table, so that a new command is fuzzed without more work.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use crate::database::{Database, ROWS, commands, is_error};
use crate::support::{Seeds, texts};

const ATTEMPTS: u32 = 32;
const SEEDS_PER_COMMAND: usize = 4;

/// Commands whose arguments do not follow from their syntax.
const WRITTEN: &[&str] = &[
    "EVAL return(redis.call('get',KEYS[1])) 1 s",
    "EVAL_RO return{string.rep(ARGV[1],2),bit.tohex(ARGV[1],ARGV[2]),math.random(ARGV[1],ARGV[2])} 0 1 2",
    "SCRIPT LOAD return(1)\nEVALSHA 930269f31393d0be681588b6ab08dccee7d6bb67 0\nEVALSHA_RO 930269f31393d0be681588b6ab08dccee7d6bb67 0",
    // These fail on the filled database. The target `restore` supplies payloads and libraries.
    "PING\nMOVE s 1\nSWAPDB 0 1\nOBJECT FREQ s\nSCRIPT KILL\nFUNCTION KILL\nRESTORE k 1 p ABSTTL IDLETIME 1",
    "PING\nFUNCTION LOAD REPLACE #!lua\nFUNCTION DELETE l\nFUNCTION RESTORE p APPEND\nFCALL f 1 s\nFCALL_RO f 0",
    "SORT l BY *->1 GET # GET h*->1 LIMIT 0 2",
];

pub(crate) fn all() -> Seeds {
    static SEEDS: LazyLock<Seeds> = LazyLock::new(|| {
        let derived = kv_values::commands::specs().flat_map(|(group, spec)| derive(group, spec.name, spec.syntax));
        derived.chain(texts(WRITTEN)).collect()
    });
    SEEDS.clone()
}

/// Returns variants of a command that succeed on the filled database.
fn derive(group: &str, name: &str, syntax: &str) -> Seeds {
    let keys: &[&str] = match group {
        "string" | "bitmap" => &["s"],
        "hyperloglog" => &["p"],
        "geo" => &["g"],
        "hash" => &["h", "H"],
        "list" => &["l", "L"],
        "set" => &["e", "E"],
        "sorted-set" => &["z", "Z"],
        "stream" => &["x", "X"],
        _ => &["s", "h", "l", "Z", "x"],
    };
    let spaced = "[]<>|".chars().fold(syntax.to_owned(), |text, sign| text.replace(sign, &format!(" {sign} ")));
    let mut seen = BTreeSet::new();
    let variants = (0..ATTEMPTS).map(|attempt| {
        let mut expansion = Expansion { tokens: spaced.split_whitespace(), keys, state: attempt };
        (name.replace('|', " ") + &expansion.group()).into_bytes()
    });
    let succeeds = |line: &Vec<u8>| !is_error(&Database::with_rows(&ROWS).run(commands(line).remove(0)));
    variants.filter(|line| seen.insert(line.clone())).filter(succeeds).take(SEEDS_PER_COMMAND).collect()
}

/// One pseudo-random path through a syntax such as `key [NX|XX] <LEFT|RIGHT>`.
struct Expansion<'a> {
    tokens: std::str::SplitWhitespace<'a>,
    keys: &'a [&'a str],
    state: u32,
}

impl Expansion<'_> {
    fn choose<T: Clone>(&mut self, choices: &[T]) -> T {
        self.state = crc32c::crc32c(&self.state.to_le_bytes());
        choices[self.state as usize % 251 % choices.len()].clone()
    }

    /// Expands the tokens up to the closing bracket. Each word follows a space.
    fn group(&mut self) -> String {
        let mut alternatives = Vec::new();
        let mut words = String::new();
        while let Some(token) = self.tokens.next() {
            match token {
                "]" | ">" => break,
                "..." => {}
                "|" => alternatives.push(std::mem::take(&mut words)),
                "<" => words += &self.group(),
                "[" => {
                    let optional = self.group();
                    words += self.choose(&["", &optional]);
                }
                _ => words += &format!(" {}", self.word(token)),
            }
        }
        alternatives.push(words);
        self.choose(&alternatives)
    }

    fn word(&mut self, token: &str) -> String {
        let choices: &[&str] = match token {
            "key" | "key1" | "key2" | "source" | "sourcekey" => self.keys,
            "min" | "max" => &["1", "(2"],
            "end" | "stop" => &["3"],
            "cursor" => &["0"],
            "group" => &["1", "1", "2"],
            "last-id" => &["200"],
            "encoding" => &["u8", "i64"],
            "pattern" => &["*"],
            _ if token.starts_with(char::is_lowercase) => &["1"],
            _ => &[token],
        };
        self.choose(choices).to_owned()
    }
}

/// Returns the seeds that name a key.
pub(crate) fn on_key(key: &[u8]) -> Seeds {
    all().into_iter().filter(|line| line.split(|byte| *byte == b' ').any(|word| word == key)).collect()
}
