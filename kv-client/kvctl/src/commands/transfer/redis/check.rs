//! `kvctl redis check`: finds the data and features of an external Redis server that kv does not support. Needs no kv
//! cluster.
//!
//! Invariants: the check only reads, and sends no command that a later check would report.
//!
//! Not here: migrating the keys (`import`).

mod sizes;
mod unsupported;
mod findings;

use kv_view::human;
use serde_json::json;

use self::findings::{Findings, Topic};
use self::sizes::SizeCheck;
use super::address::Address;
use super::server::{Info, RedisConnection};
use crate::commands::data::redis::replies::DATABASES;
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::progress::Progress;
use crate::io::style::Tone;

/// Arguments of `redis check`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], or rediss:// for TLS; the password may be in KV_REDIS_PASSWORD
    /// instead
    url: String,
    /// Check only about this many keys per database
    #[arg(long, value_name = "KEYS", value_parser = clap::value_parser!(u64).range(1..))]
    sample: Option<u64>,
}

impl Context {
    /// Runs `redis check`.
    pub(crate) async fn check_redis(&self, args: &CheckArgs) -> Result<Exit, Failure> {
        let address = Address::read(&args.url)?;
        let mut server = RedisConnection::connect(&address, self.global.timeout).await?;
        let info = server.info("all").await?;
        let mut databases = info.databases();
        databases.retain(|number, _| address.includes(*number));
        let mut findings = of_server(&info);
        let keys = databases.values().sum::<u64>();
        let progress = Progress::share(&self.output, keys);
        let mut check = SizeCheck { server, findings: &mut findings, progress, seen: 0, sampled: 0, large: Vec::new() };
        for (database, keys) in databases {
            if database >= DATABASES.into() {
                check.findings.add(Topic::DATABASE, keys, || format!("database {database}"));
            }
            check.database(database, args.sample.unwrap_or(u64::MAX)).await?;
        }
        let seen = check.seen;
        let sampled = check.sampled;
        let unchecked = unchecked(&info, &check.large);
        drop(check);
        // Every Valkey reports 7.2.4 as its `redis_version`.
        let version = match info.get("valkey_version") {
            "" => info.get("redis_version"),
            version => version,
        };
        let json = json!({
            "server": address.to_string(),
            "version": version,
            "keys": keys,
            "keys_checked": seen,
            "keys_sampled": sampled,
            "findings": findings.json(),
            "not_checked": unchecked,
        });
        self.output.show(json, |style| {
            let checked = format!(
                "{address}, version {version}: {} of {} keys checked",
                human::grouped(seen),
                human::grouped(keys)
            );
            match findings.len() {
                0 => format!(
                    "{checked}; {}",
                    style.paint("no compatibility issues found in the data or the command names", Tone::Good)
                ),
                found => format!(
                    "{}\n\n{checked}; found {}",
                    findings.render(style),
                    human::count(found, "compatibility issue")
                ),
            }
        })?;
        for subject in &unchecked {
            self.output.note(&format!("not checked: {subject}"));
        }
        self.note_limitations(&info, sampled);
        Ok(if findings.len() == 0 { Exit::Ok } else { Exit::Problems })
    }

    /// Prints notes on the limits of the check.
    fn note_limitations(&self, info: &Info, sampled: u64) {
        if sampled > 0 {
            let keys = human::count(usize::try_from(sampled).unwrap_or(usize::MAX), "large key");
            self.output.note(&format!("only the first elements of {keys} were read"));
        }
        let modules: Vec<&str> = info.parts("module", "name").map(|(_, name)| name).collect();
        if !modules.is_empty() {
            self.output.note(&format!(
                "modules are reported only if their types or commands are used: {}",
                modules.join(", ")
            ));
        }
        self.output.note("commands are counted since the server's start or the last CONFIG RESETSTAT");
    }
}

/// Describes the possible failures that a server's data and statistics cannot show.
fn unchecked(info: &Info, large_keys: &[String]) -> Vec<String> {
    let calls = |names: &[&str]| {
        let counts = info.parts("cmdstat_", "calls").filter(|(name, _)| names.contains(name));
        counts.filter_map(|(_, calls)| calls.parse().ok()).fold(0, usize::saturating_add)
    };
    let scripts = human::count(calls(&["eval", "evalsha", "eval_ro", "evalsha_ro", "fcall", "fcall_ro"]), "script");
    let transactions = human::count(calls(&["exec"]), "transaction");
    let mut subjects = vec![
        format!(
            "the sizes of commands, and of the {transactions} and {scripts} that the server has run. In kv each may \
             send 128 MiB, access 1,048,576 keys, change 131,072 keys and hold 256 MiB, in one database"
        ),
        "the options of commands, the running time of scripts, and values that exist only briefly".to_owned(),
    ];
    if !large_keys.is_empty() {
        let keys = large_keys.join(", ");
        subjects.push(format!("whether one command reads a whole collection of more than 256 MiB, such as {keys}"));
    }
    subjects
}

/// Returns the findings that follow from `INFO` alone.
fn of_server(info: &Info) -> Findings {
    let mut findings = Findings::default();
    if info.is_cluster() {
        findings.add(Topic::CLUSTER, 1, || "cluster_enabled:1".to_owned());
    }
    let policy = info.get("maxmemory_policy");
    if !matches!(policy, "" | "noeviction") {
        findings.add(Topic::EVICTION, 1, || policy.to_owned());
    }
    for (name, calls) in info.parts("cmdstat_", "calls") {
        if let (Some(topic), Ok(calls @ 1..)) = (unsupported::topic(name), calls.parse()) {
            findings.add(topic, calls, || name.to_uppercase().replace('|', " "));
        }
    }
    findings
}
