//! Runs kvctl on a pseudo-terminal to test prompts, history, completion and Ctrl-C.

use std::time::Duration;

use kv_tier::HANG_TIMEOUT;
use pty_process::{Command, Pty};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::process::Child;
use tokio::time::timeout;

use crate::fake::{Fake, UNANSWERED};

const CTRL_C: &str = "\x03";
const CTRL_D: &str = "\x04";

/// kvctl, its terminal, and what was shown there since the last step.
struct Terminal {
    pty: Pty,
    kvctl: Child,
    shown: String,
    _home: tempfile::TempDir,
}

impl Terminal {
    fn start(address: &str, arguments: &[&str]) -> Self {
        Self::start_with(address, arguments, &[])
    }

    fn start_with(address: &str, arguments: &[&str], variables: &[(&str, &str)]) -> Self {
        let home = tempfile::tempdir().unwrap();
        let (pty, terminal) = pty_process::open().unwrap();
        pty.resize(pty_process::Size::new(24, 80)).unwrap();
        // At a Ctrl-C terminals drop what was not read yet, and with it what kvctl may have said already.
        let script = "stty noflsh; exec \"$0\" \"$@\"";
        let command = Command::new("sh").args(["-c", script, env!("CARGO_BIN_EXE_kvctl"), "--endpoints", address]);
        let command = command.args(crate::timeout_option()).args(arguments);
        let command = command.env_remove("KV_ENDPOINTS").env_remove("KV_KEYSPACE").env("XDG_STATE_HOME", home.path());
        let command = command.env_remove("KVCTL_HISTORY").envs(variables.iter().copied());
        let kvctl = command.env("TERM", "xterm").kill_on_drop(true).spawn(terminal).unwrap();
        Self { pty, kvctl, shown: String::new(), _home: home }
    }

    async fn press(&mut self, keys: &str) {
        self.pty.write_all(keys.as_bytes()).await.unwrap();
    }

    /// Waits until the terminal shows this; what it showed before.
    async fn reads(&mut self, text: &str) -> String {
        let seen = timeout(HANG_TIMEOUT, async {
            loop {
                if let Some((before, after)) = self.shown.split_once(text) {
                    let (before, after) = (before.to_owned(), after.to_owned());
                    self.shown = after;
                    return before;
                }
                if !self.read().await {
                    panic!("it ended without {text:?}: {}", self.shown);
                }
            }
        });
        seen.await.unwrap_or_else(|_| panic!("no {text:?} in time"))
    }

    /// Whether there was something to read.
    async fn read(&mut self) -> bool {
        let mut bytes = [0; 4096];
        // Linux reports the end of a terminal as an error.
        let count = self.pty.read(&mut bytes).await.unwrap_or(0);
        self.shown += &String::from_utf8_lossy(&bytes[..count]);
        count > 0
    }

    /// Waits for the end; the exit code and what was shown until then.
    async fn ends(mut self) -> (i32, String) {
        let end = async {
            while self.read().await {}
            self.kvctl.wait().await.unwrap().code().expect("no signal ended it")
        };
        let code = timeout(HANG_TIMEOUT, end).await.expect("it ends");
        (code, self.shown)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_shows_the_part_in_which_long_keys_differ() {
    let fake = Fake::start().await;
    let key = |part| format!("by-user/{0}/{part}/{0}", "0cfde210-234c-4581-9d87-8ee96f1bc54e".repeat(2));
    for part in ["A", "B", "C"] {
        crate::run(&fake, &["put", &key(part), "placed"]).await;
    }
    let (code, shown) = Terminal::start(fake.address(), &["scan", "--color", "never"]).ends().await;
    assert_eq!(code, 0, "{shown}");
    let piped = crate::run(&fake, &["scan"]).await;
    for part in ["A", "B", "C"] {
        let row = shown.lines().find(|line| line.contains(&format!("/{part}/")));
        assert!(row.is_some_and(|row| row.ends_with("placed") && row.chars().count() <= 80), "{shown}");
        assert!(piped.text().contains(&key(part)), "{piped:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctrl_c_at_a_question_deletes_nothing() {
    let fake = Fake::start().await;
    fake.add_keyspace("users");
    for (key, expected, says) in [(CTRL_C, 130, "interrupted: nothing was deleted"), (CTRL_D, 1, "nothing was deleted")]
    {
        let mut terminal = Terminal::start(fake.address(), &["keyspace", "delete", "users"]);
        terminal.reads("Type yes: ").await;
        terminal.press(key).await;
        let (code, shown) = terminal.ends().await;
        assert_eq!(code, expected, "{shown}");
        assert!(shown.lines().any(|line| line.ends_with(says)), "{shown}");
    }
    let mut terminal = Terminal::start(fake.address(), &["shell"]);
    terminal.reads("kv> ").await;
    terminal.press("keyspace delete users\r").await;
    terminal.reads("Type yes: ").await;
    terminal.press(CTRL_C).await;
    terminal.reads("nothing was deleted").await;
    terminal.reads("kv> ").await;
    terminal.press("yes\r").await;
    terminal.reads("unrecognized subcommand").await;
    assert_eq!(fake.keyspaces(), ["users"]);

    terminal.reads("kv> ").await;
    terminal.press("keyspace delete users\r").await;
    terminal.reads("Type yes: ").await;
    terminal.press("yes\r").await;
    terminal.reads("keyspace users is deleted").await;
    terminal.reads("kv> ").await;
    assert_eq!(fake.keyspaces(), [""; 0]);
    terminal.press(CTRL_D).await;
    assert_eq!(terminal.ends().await.0, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_is_saved_as_documented_except_for_lines_with_a_leading_space() {
    let fake = Fake::start().await;
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("lines");
    for (named, kept) in [(file.to_str().unwrap(), "put a secret-1\n"), ("off", "")] {
        let mut terminal = Terminal::start_with(fake.address(), &["shell"], &[("KVCTL_HISTORY", named)]);
        terminal.reads("kv> ").await;
        terminal.press("put a secret-1\r").await;
        terminal.reads("kv> ").await;
        terminal.press(" put a secret-2\r").await;
        terminal.reads("kv> ").await;
        terminal.press("help\r").await;
        terminal.reads(if named == "off" { "only for this session" } else { "KVCTL_HISTORY=off" }).await;
        terminal.reads("kv> ").await;
        terminal.press(CTRL_D).await;
        assert_eq!(terminal.ends().await.0, 0);
        let lines = std::fs::read_to_string(&file).unwrap_or_default();
        assert_eq!(
            lines.lines().filter(|line| line.contains("secret")).collect::<Vec<_>>().join("\n"),
            kept.trim_end()
        );
        drop(std::fs::remove_file(&file));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctrl_c_never_ends_an_interactive_session() {
    // It takes connections and says nothing, so that the session begins with waiting.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut terminal = Terminal::start(&silent.local_addr().unwrap().to_string(), &["shell"]);
    terminal.reads("quits.").await;
    terminal.press(CTRL_C).await;
    terminal.reads("kv> ").await;

    let fake = Fake::start().await;
    let mut terminal = Terminal::start(fake.address(), &["shell"]);
    terminal.reads("kv> ").await;
    terminal.press("get a").await;
    terminal.press(CTRL_C).await;
    terminal.reads("kv> ").await;
    terminal.press(&format!("put {UNANSWERED} x --timeout 1m\r")).await;
    fake.asked().await;
    terminal.press(CTRL_C).await;
    terminal.reads("the outcome is UNKNOWN").await;
    terminal.reads("kv> ").await;
    terminal.press("exit\r").await;
    assert_eq!(terminal.ends().await.0, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctrl_c_during_a_write_says_that_its_outcome_is_unknown() {
    let fake = Fake::start().await;
    let mut terminal = Terminal::start(fake.address(), &["put", UNANSWERED, "x", "--timeout", "1m"]);
    fake.asked().await;
    terminal.press(CTRL_C).await;
    let (code, shown) = terminal.ends().await;
    assert_eq!(code, 130, "{shown}");
    assert!(shown.contains("the outcome is UNKNOWN"), "{shown}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctrl_c_before_a_backup_has_begun_suggests_resuming_only_a_resumed_one() {
    let directory = tempfile::tempdir().unwrap();
    let target = directory.path().display().to_string();
    for resumes in [false, true] {
        // This node accepts a connection and never responds.
        let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut arguments = vec!["backup", "create", &target, "--timeout", "1m"];
        arguments.extend(resumes.then_some("--resume"));
        let mut terminal = Terminal::start(&node.local_addr().unwrap().to_string(), &arguments);
        let _connection = timeout(HANG_TIMEOUT, node.accept()).await.expect("kvctl connects").unwrap();
        terminal.press(CTRL_C).await;
        let (code, shown) = terminal.ends().await;
        assert_eq!((code, shown.contains("--resume")), (130, resumes), "{shown}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_bench_leaves_nothing_behind() {
    let fake = Fake::start().await;
    let small = ["bench", "put", "--keys", "100", "--clients", "2", "--warm-up", "0s", "--duration", "1h"];
    let mut terminal = Terminal::start(fake.address(), &small);
    terminal.reads("operations/s").await;
    assert_eq!(fake.keyspaces(), ["bench"], "it stays out of the others");
    terminal.press(CTRL_C).await;
    let (code, shown) = terminal.ends().await;
    assert_eq!((code, fake.keyspaces()), (130, Vec::new()), "{shown}");
    assert!(shown.contains("no benchmark keys remain"), "{shown}");

    fake.add_keyspace("mine");
    let mut terminal = Terminal::start(fake.address(), &[&["-k", "mine"], small.as_slice()].concat());
    terminal.reads("operations/s").await;
    let written = async {
        while fake.keys() == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(HANG_TIMEOUT, written).await.expect("the bench writes keys");
    terminal.press(CTRL_C).await;
    let (code, shown) = terminal.ends().await;
    assert_eq!((code, fake.keys(), fake.keyspaces()), (130, 0, vec!["mine".to_owned()]), "{shown}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tab_completes_a_word_and_moves_past_it() {
    let fake = Fake::start().await;
    let mut terminal = Terminal::start(fake.address(), &["shell"]);
    terminal.reads("kv> ").await;
    terminal.press("compl\tba\t\r").await;
    terminal.reads("_kvctl()").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_deletion_shows_its_count_and_needs_confirmation() {
    let fake = Fake::start().await;
    for key in ["tmp/1", "tmp/2", "user"] {
        assert_eq!(crate::run(&fake, &["put", key, "1"]).await.code, 0);
    }
    let piped = crate::run_with(&fake, &["del", "--prefix", "tmp/"], b"yes\n").await;
    assert!(piped.code == 2 && piped.err.contains("--yes"), "{piped:?}");
    for (answer, expected, says, left) in [
        ("no\r", 1, "nothing was deleted", "3\n"),
        (CTRL_C, 130, "nothing was deleted", "3\n"),
        ("yes\r", 0, "2 keys deleted", "1\n"),
    ] {
        let mut terminal = Terminal::start(fake.address(), &["del", "--prefix", "tmp/"]);
        terminal.reads("Delete 2 keys with prefix tmp/ in keyspace default? Type yes: ").await;
        terminal.press(answer).await;
        let (code, shown) = terminal.ends().await;
        assert!(code == expected && shown.contains(says), "{code}: {shown}");
        assert_eq!(crate::run(&fake, &["scan", "--count"]).await.text(), left);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctrl_c_during_a_range_deletion_reports_the_count_and_advises_repeating() {
    let fake = Fake::start().await;
    for number in 0..2 {
        assert_eq!(crate::run(&fake, &["put", &format!("{UNANSWERED}/{number}"), "1"]).await.code, 0);
    }
    let mut terminal = Terminal::start(fake.address(), &["del", "--prefix", UNANSWERED, "--yes", "--timeout", "1m"]);
    fake.asked().await;
    terminal.press(CTRL_C).await;
    let (code, shown) = terminal.ends().await;
    assert!(code == 130 && shown.contains("at least 2 keys already deleted: repeat the command"), "{code}: {shown}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_keyspace_update_that_discards_data_waits_for_yes() {
    let fake = Fake::start().await;
    let update = ["keyspace", "update", "default", "--max-age", "1h"];
    for (answer, expected, updates) in [("no\r", 1, 0), ("yes\r", 0, 1)] {
        let mut terminal = Terminal::start(fake.address(), &update);
        terminal.reads("discards every key written from now on").await;
        terminal.reads("Type yes: ").await;
        terminal.press(answer).await;
        let (code, shown) = terminal.ends().await;
        assert_eq!((code, fake.calls("update_keyspace").0), (expected, updates), "{shown}");
    }
    let (code, shown) = Terminal::start(fake.address(), &[&update[..], &["--yes"]].concat()).ends().await;
    assert_eq!(code, 0, "{shown}");
}
