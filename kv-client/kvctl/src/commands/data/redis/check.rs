//! `redis check`: what of another server would not work here. It asks no cluster.
//!
//! Invariants: it only reads, and sends no command that a later check would report.
//!
//! Not here: bringing the keys (import).

mod sizes;
mod lacking;
mod findings;

use kv_view::human;
use serde_json::json;

use self::findings::{Findings, Topic};
use self::sizes::Walk;
use super::address::Address;
use super::replies::DATABASES;
use super::server::{Info, Server};
use crate::context::Context;
use crate::io::exit::{Exit, Failure};
use crate::io::output::Tone;
use crate::io::progress::Progress;

/// `redis check`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct CheckArgs {
    /// redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE], or rediss:// for TLS; the password may be in KV_REDIS_PASSWORD instead
    url: String,
    /// Look at no more than about so many keys of each database
    #[arg(long, value_name = "KEYS", value_parser = clap::value_parser!(u64).range(1..))]
    sample: Option<u64>,
}

impl Context {
    /// `redis check`.
    pub(super) async fn check_redis(&self, args: &CheckArgs) -> Result<Exit, Failure> {
        let address = Address::read(&args.url)?;
        let mut server = Server::connect(&address, self.global.timeout).await?;
        let info = server.info("all").await?;
        let mut databases = info.databases();
        databases.retain(|number, _| address.means(*number));
        let (mut findings, keys) = (of_server(&info, &address), databases.values().sum::<u64>());
        let progress = Progress::share(&self.output, keys);
        let mut walk = Walk { server, findings: &mut findings, progress, seen: 0, sampled: 0 };
        for (database, keys) in databases {
            if database >= DATABASES.into() {
                walk.findings.add(Topic::DATABASE, keys, || format!("database {database}"));
            }
            walk.database(database, args.sample.unwrap_or(u64::MAX)).await?;
        }
        let (seen, sampled) = (walk.seen, walk.sampled);
        drop(walk);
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
        });
        self.output.show(json, |look| {
            let checked = format!(
                "{address}, version {version}: {} of {} keys checked",
                human::grouped(seen),
                human::grouped(keys)
            );
            match findings.len() {
                0 => format!("{checked}; {}", look.paint("all would work here", Tone::Good)),
                found => format!(
                    "{}\n\n{checked}; {} would not work here",
                    findings.render(look),
                    human::count(found, "thing")
                ),
            }
        })?;
        self.remark(&info, sampled);
        Ok(if findings.len() == 0 { Exit::Ok } else { Exit::Problems })
    }

    /// What the verdict does not cover.
    fn remark(&self, info: &Info, sampled: u64) {
        if sampled > 0 {
            let keys = human::count(usize::try_from(sampled).unwrap_or(usize::MAX), "large key");
            self.output.note(&format!("of {keys} only the first elements were read"));
        }
        let modules: Vec<&str> = info.parts("module", "name").map(|(_, name)| name).collect();
        if !modules.is_empty() {
            self.output
                .note(&format!("modules count only where their types or commands are used: {}", modules.join(", ")));
        }
        self.output.note("commands count if the server got them since it started, or since CONFIG RESETSTAT");
    }
}

/// What INFO alone tells.
fn of_server(info: &Info, address: &Address) -> Findings {
    let mut findings = Findings::default();
    if info.is_cluster() {
        findings.add(Topic::CLUSTER, 1, || "cluster_enabled:1".to_owned());
    }
    let policy = info.get("maxmemory_policy");
    if !matches!(policy, "" | "noeviction") {
        findings.add(Topic::EVICTION, 1, || policy.to_owned());
    }
    if let Ok(libraries @ 1..) = info.get("number_of_libraries").parse() {
        findings.add(Topic::FUNCTIONS, libraries, || "see FUNCTION LIST".to_owned());
    }
    // Redis and Valkey name this count differently.
    for (database, keys) in info.parts("db", "subexpiry").chain(info.parts("db", "keys_with_volatile_items")) {
        if let (Ok(database), Ok(keys @ 1..)) = (database.parse(), keys.parse())
            && address.means(database)
        {
            findings.add(Topic::EXPIRING_FIELDS, keys, || format!("database {database}"));
        }
    }
    for (name, calls) in info.parts("cmdstat_", "calls") {
        if let (Some(topic), Ok(calls @ 1..)) = (lacking::topic(name), calls.parse()) {
            findings.add(topic, calls, || name.to_uppercase().replace('|', " "));
        }
    }
    findings
}
