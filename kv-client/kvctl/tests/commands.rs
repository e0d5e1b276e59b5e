//! Runs the kvctl binary against a fake node, and checks its standard output, standard error and exit code.

#![allow(clippy::unwrap_used, clippy::panic, clippy::indexing_slicing)]

mod assessment;
mod fake;
mod messages;
mod placement;
mod terminal;

use std::io::Write as _;
use std::process::{Command, Stdio};

use fake::Fake;
use serde_json::Value;

/// What a command did.
#[derive(Debug)]
struct Ran {
    code: i32,
    out: Vec<u8>,
    err: String,
}

impl Ran {
    fn text(&self) -> &str {
        std::str::from_utf8(&self.out).unwrap()
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// The global option that keeps a slow machine from timing a request out in the gate; a subcommand's own option overrides it.
fn timeout_option() -> [&'static str; 2] {
    ["--timeout", kv_tier::choose("60s", "5s")]
}

async fn run_with(fake: &Fake, arguments: &[&str], input: &[u8]) -> Ran {
    let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
    command.env_remove("KV_ENDPOINTS").env_remove("KV_KEYSPACE").args(["--endpoints", fake.address()]);
    command.args(timeout_option()).args(arguments);
    run_command(command, input).await
}

async fn run_command(mut command: Command, input: &[u8]) -> Ran {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let input = input.to_vec();
    let wait = move || {
        let mut child = command.spawn().unwrap();
        // The command may end without reading it.
        drop(child.stdin.take().unwrap().write_all(&input));
        child.wait_with_output().unwrap()
    };
    let output = tokio::task::spawn_blocking(wait).await.unwrap();
    let err = String::from_utf8(output.stderr).unwrap();
    Ran { code: output.status.code().unwrap(), out: output.stdout, err }
}

async fn run(fake: &Fake, arguments: &[&str]) -> Ran {
    run_with(fake, arguments, b"").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_value_comes_back_byte_for_byte() {
    let fake = Fake::start().await;
    let bytes = [0, 1, 27, 255, 10, 13];
    let put = run_with(&fake, &["put", "bin", "-"], &bytes).await;
    assert_eq!((put.code, put.text()), (0, "bin written as version 111411200000000000\n"), "{put:?}");
    assert_eq!(run(&fake, &["get", "bin"]).await.out, bytes);
    assert_eq!(run(&fake, &["get", "bin", "--value-encoding", "hex"]).await.text(), "00011bff0a0d\n");
    let json = run(&fake, &["get", "bin", "-o", "json"]).await.json();
    let expected = serde_json::json!({
        "format": 1, "key": "bin", "value_base64": "AAEb/woN", "version": "111411200000000000", "written_ms": 1_700_000_000_000_u64
    });
    assert_eq!(json, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duration_in_months_is_accepted_with_one_warning_except_as_a_ttl() {
    let fake = Fake::start().await;
    let warnings = |ran: &Ran| ran.err.matches("means months").count();
    for (consistency, expected) in [("stale:1M", 1), ("stale:1m", 0), ("stale:1month", 0)] {
        let put = run(&fake, &["put", "a", "b", "--consistency", consistency]).await;
        assert_eq!((put.code, warnings(&put)), (0, expected), "{put:?}");
    }
    let script = run_with(&fake, &["shell"], b"put a b --consistency stale:1M\nput a c\n").await;
    assert_eq!((script.code, warnings(&script)), (0, 1), "{script:?}");
    let json = run(&fake, &["put", "a", "b", "--consistency", "stale:1M", "-o", "json"]).await;
    assert_eq!((json.code, json.err.as_str()), (0, ""), "scripts parse standard error as JSON");
    let ttl = run(&fake, &["put", "a", "b", "--ttl", "1M"]).await;
    assert!(ttl.code == 2 && ttl.err.contains("minutes or months"), "{ttl:?}");
}

/// Compose files, charts and unit files pass variables on that nobody set.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_variable_is_ignored_and_values_are_trimmed() {
    let fake = Fake::start().await;
    let endpoints = format!(" {} ", fake.address());
    let with = |endpoints: &str, keyspace: &str, arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
        command.env("KV_ENDPOINTS", endpoints).env("KV_KEYSPACE", keyspace).args(timeout_option()).args(arguments);
        command
    };
    for keyspace in ["", " ", " default\t"] {
        let put = run_command(with(&endpoints, keyspace, &["put", "a", "b"]), b"").await;
        assert_eq!(put.code, 0, "{keyspace:?}: {put:?}");
    }
    // Asks nobody, but reads the endpoints.
    let completions = run_command(with("", "", &["completions", "bash"]), b"").await;
    assert_eq!(completions.code, 0, "{completions:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_negative_result_exits_with_one_and_bad_input_with_two() {
    let fake = Fake::start().await;
    let absent = run(&fake, &["get", "nothing"]).await;
    assert_eq!((absent.code, absent.text(), absent.err.as_str()), (1, "", "error: key nothing not found\n"));
    assert_eq!(run(&fake, &["del", "nothing"]).await.code, 1);
    assert_eq!(run(&fake, &["put", "", "x"]).await.code, 2);
    assert_eq!(run(&fake, &["put", "zz", "x", "--key-encoding", "hex"]).await.code, 2);
    assert_eq!(run(&fake, &["put", "a", "b", "-o", "value"]).await.code, 2);
    assert_eq!(run(&fake, &["put", "a", "--value-file", "/nowhere"]).await.code, 6);
    assert_eq!(run(&fake, &["-k", "nowhere", "get", "a"]).await.code, 1);
    assert_eq!(run(&fake, &[]).await.code, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failure_is_json_where_the_result_would_have_been() {
    let fake = Fake::start().await;
    let failed = run(&fake, &["-o", "json", "-k", "nowhere", "put", "a", "b"]).await;
    let error: Value = serde_json::from_str(&failed.err).unwrap();
    assert_eq!((failed.code, failed.out.len()), (1, 0));
    assert_eq!(error["error"]["reason"], "KEYSPACE_NOT_FOUND");
    assert_eq!(error["error"]["outcome"], "NOT_APPLIED");
    let usage: Value = serde_json::from_str(&run(&fake, &["-o", "json", "put"]).await.err).unwrap();
    assert_eq!(usage["error"]["exit_code"], 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cas_writes_only_if_the_expectation_holds() {
    let fake = Fake::start().await;
    assert_eq!(run(&fake, &["cas", "a", "--absent", "--set", "-1"]).await.code, 0);
    let refused = run(&fake, &["cas", "a", "--expect", "2", "--set", "3"]).await;
    assert_eq!(refused.code, 1);
    assert_eq!(refused.text(), "refused: a is not as expected: version 111411200000000000 holds: -1\n");
    let json = run(&fake, &["cas", "a", "--expect", "2", "--delete", "-o", "json"]).await.json();
    assert_eq!((&json["succeeded"], &json["current"]["value"]), (&false.into(), &"-1".into()));
    assert_eq!(run(&fake, &["cas", "a", "--version", "111411200000000000", "--delete"]).await.code, 0);
    assert_eq!(run(&fake, &["get", "a"]).await.code, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_is_read_from_standard_input_and_a_scan_is_a_batch() {
    let fake = Fake::start().await;
    let lines = b"# users\nput user:1 Ada\nput \"user 2\" \"\\xff\"\n{\"key\":\"x\",\"value\":\"y\"}\ndel x\n";
    let done = run_with(&fake, &["batch", "-"], lines).await;
    assert_eq!((done.code, done.text()), (0, "4 writes applied\n"), "{done:?}");
    let scan = run(&fake, &["scan"]).await;
    let expected = "\
KEY     VALUE              VERSION  WRITTEN
user 2  hex:ff  111411200000000000  2023-11-14T22:13:20.000Z
user:1  Ada     111411200000000000  2023-11-14T22:13:20.000Z
";
    assert_eq!(scan.text(), expected);
    let scanned = run(&fake, &["scan", "-o", "json"]).await.json();
    let copy: Vec<String> = scanned["entries"].as_array().unwrap().iter().map(ToString::to_string).collect();
    let atomic = run_with(&fake, &["batch", "-", "--atomic", "-o", "json"], copy.join("\n").as_bytes()).await;
    assert_eq!(atomic.json()["applied"], 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_file_is_read_as_an_editor_displays_it() {
    let fake = Fake::start().await;
    let values = [
        ("json", r#"{"name":"O'Neil", "from": "C:\\temp"}"#),
        ("name", "O'Neil"),
        ("path", r"C:\temp\new"),
        ("quoted", "two words"),
    ];
    let lines: String = values
        .iter()
        .map(|(key, value)| format!("put {key} {}\r\n", value.replace("two words", "'two words'")))
        .collect();
    let utf16 = lines.encode_utf16().flat_map(u16::to_le_bytes);
    let files: [Vec<u8>; 4] = [
        lines.clone().into_bytes(),
        [b"\xef\xbb\xbf", lines.as_bytes()].concat(),
        [0xff, 0xfe].into_iter().chain(utf16).collect(),
        lines.replace("\r\n", "\r").into_bytes(),
    ];
    for file in files {
        let done = run_with(&fake, &["batch", "-"], &file).await;
        assert_eq!((done.code, done.text()), (0, "4 writes applied\n"), "{done:?}");
        for (key, value) in values {
            assert_eq!(run(&fake, &["get", key]).await.text(), value);
            run(&fake, &["del", key]).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_from_a_file_exit_with_the_code_of_the_failed_command() {
    let fake = Fake::start().await;
    let run_lines = async |lines: &str| run_with(&fake, &["shell"], lines.as_bytes()).await;
    assert_eq!(run_lines("# two\nput one 1\n\nput two 2").await.code, 0);
    let values = run_lines("get one\nget two\n").await;
    assert_eq!((values.code, values.text()), (0, "1\n2\n"));
    let mixed = run_lines("put a\nget nothing\nget one\n").await;
    assert_eq!((mixed.code, mixed.text()), (2, "1\n"), "the rest is done");
    assert!(mixed.err.starts_with("error: standard input line 1: the following required"), "{}", mixed.err);
    assert!(mixed.err.contains("error: standard input line 2: key nothing not found"), "{}", mixed.err);
    assert_eq!(run_lines("del nothing\nput a 1").await.code, 1);
    let elsewhere = run_lines("use nowhere\nput stray 1").await;
    assert_eq!((elsewhere.code, run(&fake, &["get", "stray"]).await.code), (1, 1), "{elsewhere:?}");
    let rest = run_lines("put rest -\nget one\n").await;
    assert_eq!((rest.code, run(&fake, &["get", "rest"]).await.text()), (0, "get one\n"), "who reads on begins here");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_usage_line_does_not_depend_on_environment_variables() {
    let usage = |variables: &[(&str, &str)]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
        command.env_remove("KV_ENDPOINTS").env_remove("KV_KEYSPACE").args(["ttl"]).envs(variables.iter().copied());
        String::from_utf8(command.output().unwrap().stderr).unwrap()
    };
    let expected = usage(&[]);
    assert!(expected.contains("Usage: kvctl ttl <KEY>"), "{expected}");
    assert_eq!(usage(&[("KV_ENDPOINTS", "127.0.0.1:1"), ("KV_KEYSPACE", "users")]), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_names_the_line_that_is_wrong() {
    let fake = Fake::start().await;
    let wrong = run_with(&fake, &["batch", "-"], b"put a b\nput c\n").await;
    assert_eq!(wrong.code, 2);
    assert!(wrong.err.contains("standard input line 2: put takes a key, a value"), "{}", wrong.err);
    assert!(wrong.err.contains("hint: nothing was applied"), "{}", wrong.err);

    let lines: String = (0..2500).map(|n| format!("put k{n:04} v\n")).collect();
    let wrong = run_with(&fake, &["batch", "-"], format!("{lines}put oops\n").as_bytes()).await;
    let said = wrong.err;
    assert!(said.contains("line 2501") && said.contains("2,048 writes applied"), "{said}");
    assert!(said.contains("--from-line 2049"), "those after them were read and not written: {said}");

    let skipped = run_with(&fake, &["batch", "-", "--from-line", "3"], b"put a\n\xff\nput a b\n").await;
    assert_eq!((skipped.code, skipped.text()), (0, "1 write applied\n"), "{skipped:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_resumes_from_its_cursor() {
    let fake = Fake::start().await;
    let lines: String = (0..2500).map(|n| format!("put k{n:04} v\n")).collect();
    assert_eq!(run_with(&fake, &["batch", "-"], lines.as_bytes()).await.text(), "2,500 writes applied\n");
    let first = run(&fake, &["scan", "--prefix", "k", "--limit", "1200", "-o", "json"]).await.json();
    assert_eq!(first["entries"].as_array().unwrap().len(), 1200);
    let cursor = first["cursor"].as_str().unwrap();
    let rest = run(&fake, &["scan", "--prefix", "k", "--cursor", cursor, "--keys-only", "-o", "json"]).await.json();
    assert_eq!(rest["entries"].as_array().unwrap().len(), 1300);
    assert_eq!((&rest["entries"][0]["key"], &rest["cursor"]), (&"k1200".into(), &Value::Null));
    let table = run(&fake, &["scan", "--keys-only"]).await;
    assert_eq!(table.text().lines().filter(|line| line.starts_with("KEY")).count(), 1);
    assert_eq!(table.text().lines().count(), 2501);
    assert_eq!(run(&fake, &["scan", "--cursor", "!"]).await.code, 2);
    let refused = run(&fake, &["scan", "--cursor", "AAAA", "-o", "json"]).await;
    assert!(refused.code != 0 && !refused.text().contains("entries"), "{refused:?}");
    let none = run(&fake, &["scan", "--prefix", "other", "-o", "json"]).await.json();
    assert_eq!(none["entries"], Value::Array(Vec::new()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_at_snapshot_now_reads_and_resumes_in_one_snapshot() {
    let fake = Fake::start().await;
    let lines: String = (0..2500).map(|n| format!("put k{n:04} v\n")).collect();
    assert_eq!(run_with(&fake, &["batch", "-"], lines.as_bytes()).await.code, 0);
    let now = ["scan", "--consistency", "snapshot:now"];
    let all = run(&fake, &now).await;
    assert_eq!((all.code, all.text().lines().count(), fake.snapshots()), (0, 2501, 1), "three pages, one snapshot");

    let first = run(&fake, &[&now[..], &["--limit", "2000", "-o", "json"]].concat()).await.json();
    let (cursor, snapshot) = (first["cursor"].as_str().unwrap(), first["snapshot"].as_str().unwrap());
    let there = format!("snapshot:{snapshot}");
    let rest = run(&fake, &["scan", "--consistency", &there, "--cursor", cursor, "-o", "json"]).await.json();
    assert_eq!((&rest["entries"][0]["key"], &rest["snapshot"]), (&"k2000".into(), &snapshot.into()));
    let refused = run(&fake, &[&now[..], &["--cursor", cursor]].concat()).await;
    assert!(refused.code == 2 && refused.err.contains("--consistency snapshot:TIMESTAMP"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_write_accepts_a_ttl_and_every_read_reports_it() {
    let fake = Fake::start().await;
    run(&fake, &["put", "a", "1", "--ttl", "90s"]).await;
    let table = run(&fake, &["get", "a", "-o", "table"]).await;
    assert!(table.text().contains("TTL") && table.text().ends_with("1m 30s\n"), "{table:?}");
    run(&fake, &["cas", "b", "--absent", "--set", "2", "--ttl", "90s"]).await;
    assert_eq!(run_with(&fake, &["batch", "-"], b"put c 3 --ttl 90s\nput d 4").await.code, 0);
    let commands = b"put e 5 --ttl 90s\nexpire d 90s\npersist c\nexpire nothing 1s";
    let done = run_with(&fake, &["txn", "-", "-o", "json"], commands).await.json();
    assert_eq!((&done["applied"], &done["commands"][3]["existed"]), (&3.into(), &false.into()));

    let scanned = run(&fake, &["scan", "-o", "json"]).await.json();
    let entries = scanned["entries"].as_array().unwrap();
    let ttls: Vec<&Value> = entries.iter().map(|entry| &entry["ttl_ms"]).collect();
    assert_eq!(ttls, [&90_000.into(), &90_000.into(), &Value::Null, &90_000.into(), &90_000.into()]);
    assert!(entries[2].get("ttl_ms").is_none());
    let listed = run(&fake, &["scan", "--keys-only"]).await;
    assert!(listed.text().starts_with("KEY             VERSION  WRITTEN                      TTL\n"), "{listed:?}");

    let copy: Vec<String> = entries.iter().map(ToString::to_string).collect();
    run(&fake, &["del", "a", "b", "c", "d", "e"]).await;
    assert_eq!(run_with(&fake, &["batch", "-"], copy.join("\n").as_bytes()).await.code, 0);
    assert_eq!(run(&fake, &["ttl", "a"]).await.text(), "1m 30s\n");
    assert_eq!(run(&fake, &["ttl", "c"]).await.text(), "until it is deleted\n");
    run(&fake, &["put", "a", "1"]).await;
    assert_eq!(run(&fake, &["ttl", "a", "-o", "json"]).await.json()["ttl_ms"], Value::Null);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_may_expire_at_an_absolute_time() {
    let fake = Fake::start().await;
    let until = kv_proto::datetime::format_exact(std::time::SystemTime::now() + std::time::Duration::from_secs(7200));
    for arguments in [
        &["put", "a", "1", "--until", &until][..],
        &["expire", "a", "--until", &until],
        &["cas", "a", "--exists", "--set", "2", "--until", &until],
    ] {
        assert_eq!(run(&fake, arguments).await.code, 0, "{arguments:?}");
        let left = run(&fake, &["ttl", "a", "-o", "json"]).await.json()["ttl_ms"].as_u64().unwrap();
        assert!((7_000_000..=7_200_000).contains(&left), "{left}");
        run(&fake, &["persist", "a"]).await;
    }
    for (arguments, part) in [
        (&["put", "a", "1", "--until", "2020-01-01T00:00:00Z"][..], "has passed"),
        (&["put", "a", "1", "--ttl", "-1s"], "must be positive"),
        (&["expire", "a", "-1s"], "must be positive"),
        (&["expire", "a", "0s"], "must be positive"),
        (&["expire", "a"], "--until"),
        (&["put", "a", "1", "--until", &until, "--ttl", "1s"], "cannot be used with"),
        (&["cas", "a", "--exists", "--delete", "--ttl", "1s"], "cannot be used with"),
    ] {
        let refused = run(&fake, arguments).await;
        assert!(refused.code == 2 && refused.err.contains(part), "{arguments:?}: {refused:?}");
        assert!(!refused.err.contains("use '--"), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_condition_is_reported_with_its_line_and_the_current_state_of_the_key() {
    let fake = Fake::start().await;
    run(&fake, &["put", "ann", "5"]).await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("pay");
    let name = file.to_str().unwrap();
    for (commands, said, line, current) in [
        ("put bob 1\nis ann 4", "ann is 5, but must be 4", 2, Some("5")),
        ("absent ann", "ann is 5, but must not exist", 1, Some("5")),
        ("\nexists bob", "bob does not exist, but must exist", 2, None),
        ("put bob 1\nis bob 2", "bob is 1, but must be 2", 2, Some("1")),
    ] {
        std::fs::write(&file, commands).unwrap();
        let refused = run(&fake, &["txn", name]).await;
        assert_eq!(
            (refused.code, refused.err),
            (1, format!("error: {name} line {line}: {said}; nothing was written\n"))
        );
        let refused = run(&fake, &["txn", name, "-o", "json"]).await;
        let error = &serde_json::from_str::<Value>(&refused.err).unwrap()["error"];
        assert_eq!((&error["reason"], &error["line"]), (&"CONDITION_NOT_MET".into(), &line.into()));
        assert_eq!((error["key"].as_str(), error["current"]["value"].as_str()), (said.split(' ').next(), current));
    }
    std::fs::write(&file, "get ann\nput '' 1").unwrap();
    assert!(run(&fake, &["txn", name]).await.err.contains("pay line 2: the key is empty"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_action_is_awaited_and_its_result_sets_the_exit_code() {
    let fake = Fake::start().await;
    let moved = run(&fake, &["shard", "move", "4", "--from", "2", "--to", "1"]).await;
    assert_eq!(moved.text(), "action 7 (move replica of shard 4) is done, after 2.5s\n", "{moved:?}");
    let failed = run(&fake, &["shard", "promote", "4", "--node", "1"]).await;
    assert_eq!(failed.code, 1);
    assert!(failed.err.contains("action 7 (promote of shard 4) failed: node 9 is gone"), "{}", failed.err);
    let begun = run(&fake, &["shard", "add-learner", "4", "--node", "1", "--no-wait", "-o", "json"]).await;
    assert_eq!(begun.json()["action"]["state"], "running");
    assert_eq!(run(&fake, &["action", "wait", "7"]).await.code, 0);
    assert_eq!(run(&fake, &["action", "wait", "8"]).await.code, 1);
    assert_eq!(run(&fake, &["action", "cancel", "8"]).await.code, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_names_the_flag_that_overrides_it() {
    let fake = Fake::start().await;
    for arguments in [vec!["node", "drain", "1"], vec!["shard", "remove-replica", "4", "--node", "1"]] {
        let refused = run(&fake, &arguments).await;
        assert_eq!(refused.code, 1);
        assert!(refused.err.contains("one voter would be left (to override: --force quorum)"), "{}", refused.err);
    }
    let asked = run(&fake, &["keyspace", "delete", "default"]).await;
    assert_eq!(asked.code, 2);
    assert!(asked.err.contains("--yes"), "{}", asked.err);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resources_are_listed_as_tables_and_as_json() {
    let fake = Fake::start().await;
    let commands: [&[&str]; 9] = [
        &["node", "list"],
        &["node", "status", "1"],
        &["shard", "list"],
        &["shard", "describe", "4"],
        &["keyspace", "list"],
        &["action", "list"],
        &["status"],
        &["status", "--cost", "--interval", "50ms"],
        &["health"],
    ];
    for arguments in commands {
        let table = run(&fake, arguments).await;
        assert_eq!(table.code, 0, "{arguments:?}: {table:?}");
        assert!(!table.text().contains('\x1b'), "{arguments:?}: colour in a pipe");
        let json = run(&fake, &[arguments, &["-o", "json"]].concat()).await;
        assert_eq!(json.json()["format"], 1, "{arguments:?}");
    }
    let shards = run(&fake, &["shard", "list"]).await;
    let expected = "\
SHARD  KEYSPACE  RANGE     LEADER  NODES  STATE    LAG     SIZE  TERM  APPLIED  EPOCH
    4  default   all keys       1  1*     serving    0  3.0 MiB     2    1,234      1
";
    assert_eq!(shards.text(), expected);
    assert_eq!(run(&fake, &["shard", "transfer-leader", "4"]).await.text(), "node 1 leads shard 4, as before\n");
    assert_eq!(run(&fake, &["node", "status", "9"]).await.code, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn doctor_finds_nothing_wrong_with_a_healthy_node() {
    let fake = Fake::start().await;
    let well = run(&fake, &["doctor"]).await;
    assert_eq!((well.code, well.text()), (0, "no problems found (1 node, 1 shard)\n"), "{well:?}");
    // Bound without listening: it refuses connections, and no other process gets its port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let closed = socket.local_addr().unwrap().to_string();
    let unreachable = run(&fake, &["doctor", "--endpoints", &closed, "--timeout", "5s", "-o", "json"]).await;
    assert_eq!(unreachable.code, 5);
    assert_eq!(unreachable.json()["findings"][0]["problem"], "cluster-unreachable");
    let nobody = run(&fake, &["get", "a", "--endpoints", &closed, "--timeout", "300ms"]).await;
    assert_eq!(nobody.code, 3, "{nobody:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn completions_are_printed_for_each_shell() {
    let fake = Fake::start().await;
    for shell in ["bash", "zsh", "fish"] {
        assert!(run(&fake, &["completions", shell]).await.text().contains("transfer-leader"), "{shell}");
    }
}

#[tokio::test]
async fn cluster_secret_runs_before_the_files_that_variables_name_exist() {
    let directory = tempfile::tempdir().unwrap();
    for variable in ["KV_CLUSTER_SECRET_FILE", "KV_TLS_CA", "KV_TOKEN_FILE"] {
        let secret = directory.path().join(variable);
        for option in ["--out", "--show"] {
            let mut command = Command::new(env!("CARGO_BIN_EXE_kvctl"));
            command.env(variable, directory.path().join("missing")).args(["cluster-secret", option]).arg(&secret);
            let ran = run_command(command, b"").await;
            assert!(ran.code == 0 && ran.text().contains("sha256:"), "{variable} {option}: {ran:?}");
        }
    }
}
