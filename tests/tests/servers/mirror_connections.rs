//! The mirror connects to PostgreSQL where psql does, over the same transport, and is refused where psql is.
//!
//! The gate checks [`CASES`] against their recorded outcomes. The long tier checks these outcomes against psql itself,
//! and compares both programs over all combinations of server certificate, root file and `sslmode`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::files::find_program;
use kv_tests::servers::postgres::Postgres;
use kv_tier::HANG_TIMEOUT;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use Outcome::{Plain, Refused, Standby, Tls};

/// The outcome of a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Refused,
    /// At the primary, without TLS.
    Plain,
    /// At the primary, with TLS.
    Tls,
    Standby,
}

/// `kv` needs a password; the other users need none.
const ACCESS_RULES: &str = "\
    local all all trust
    hostssl all by_certificate 127.0.0.1/32 cert
    hostssl all tls_only 127.0.0.1/32 trust
    hostnossl all plain_only 127.0.0.1/32 trust
    host all trusted 127.0.0.1/32 trust
    host all kv 127.0.0.1/32 scram-sha-256
";

/// The URL's parameters followed by space-separated environment variables; the outcome; and a part of kvctl's output.
///
/// Paths are relative to the certificates, `PRIMARY` and `STANDBY` stand for ports, and `SOCKETS` for a directory.
type Case = (&'static str, Outcome, &'static str);

/// Cases by the server's certificate.
const CASES: &[(&str, &[Case])] = &[
    (
        "version-1",
        &[
            ("", Tls, ""),
            ("sslmode=disable", Plain, ""),
            ("sslmode=allow", Plain, ""),
            ("sslmode=allow&user=tls_only", Tls, ""),
            ("sslmode=prefer&user=plain_only", Plain, ""),
            ("sslmode=require&user=plain_only", Refused, "pg_hba.conf"),
            ("sslmode=prefer&sslrootcert=other.crt", Plain, "is not encrypted, because TLS failed"),
            ("sslmode=prefer&sslrootcert=other.crt&user=tls_only", Refused, "no valid signature"),
            ("sslmode=require&sslrootcert=other.crt", Refused, "no valid signature"),
            ("sslmode=require&sslrootcert=missing.crt", Tls, "missing.crt does not exist and is ignored"),
            ("sslmode=require HOME=distrusting", Refused, "no valid signature"),
            ("sslmode=verify-full&ssl_max_protocol_version=TLSv1.2 PGSSLROOTCERT=root.crt", Tls, ""),
            ("sslmode=verify-full&sslrootcert=root.crt&host=127.0.0.1", Refused, "does not match the host name"),
            ("sslmode=verify-ca&sslrootcert=root.crt&host=127.0.0.1", Tls, ""),
            ("sslmode=verify-full&sslrootcert=missing.crt&host=SOCKETS", Plain, ""),
            ("sslrootcert=system", Tls, ""),
            ("sslrootcert=system SSL_CERT_FILE=other.crt", Refused, "no valid signature"),
            ("sslrootcert=system&sslmode=require", Refused, "verify-full"),
            ("user=kv&channel_binding=require&passfile=passwords", Tls, ""),
            ("user=kv&password=wrong", Refused, "password authentication failed"),
            ("user=kv&sslmode=disable PGCHANNELBINDING=require PGPASSFILE=passwords", Refused, "channel binding"),
            ("channel_binding=require", Refused, "channel binding"),
            ("user=by_certificate", Refused, "client certificate"),
            ("user=by_certificate&sslcert=client.crt&sslkey=client.key", Tls, ""),
            ("user=by_certificate PGSSLCERT=client.crt PGSSLKEY=client.der", Tls, ""),
            ("user=by_certificate&sslmode=verify-full HOME=trusting", Tls, ""),
            ("user=by_certificate&sslcertmode=disable HOME=trusting", Refused, "client certificate"),
            ("user=by_certificate&sslcert=client.crt&sslkey=rsa.key", Refused, "is not the key of"),
            ("user=by_certificate&sslcert=client.crt&sslkey=readable.key", Refused, "others can access it"),
            ("user=by_certificate&sslcert=client.crt&sslkey=encrypted.key&sslpassword=no", Refused, "encrypted"),
            ("host=localhost,localhost&port=STANDBY,PRIMARY", Standby, ""),
            ("host=localhost,localhost&port=STANDBY,PRIMARY&target_session_attrs=read-write", Tls, ""),
            ("host=localhost,localhost&port=STANDBY,PRIMARY PGTARGETSESSIONATTRS=primary", Tls, ""),
            ("host=localhost,localhost&port=PRIMARY,STANDBY&target_session_attrs=prefer-standby", Standby, ""),
            ("target_session_attrs=prefer-standby", Tls, ""),
            ("target_session_attrs=standby", Refused, "not a standby"),
            ("target_session_attrs=read-only", Refused, "not read-only"),
            ("port=STANDBY&sslmode=require", Refused, "does not support TLS"),
            ("service=reports PGSERVICEFILE=services", Plain, ""),
            ("client_encoding=LATIN1 PGTZ=UTC", Tls, "are ignored: client_encoding, PGTZ"),
            ("require_auth=scram-sha-256", Refused, "would weaken security"),
        ],
    ),
    ("chained", &[("sslmode=verify-full&sslrootcert=root.crt", Tls, "")]),
    ("self-signed", &[("sslmode=verify-full&sslrootcert=self-signed.crt", Tls, "")]),
    (
        "modern",
        &[
            ("user=kv&channel_binding=require&passfile=passwords", Tls, ""),
            ("sslmode=verify-full&sslrootcert=root.crt&sslcrldir=crls&host=127.0.0.1", Tls, ""),
        ],
    ),
    (
        "revoked",
        &[
            ("sslmode=require&sslrootcert=root.crt&sslcrl=root.crl", Refused, "is revoked"),
            ("sslmode=require&sslrootcert=root.crt&sslcrldir=crls", Refused, "is revoked"),
            ("sslmode=require HOME=trusting", Refused, "is revoked"),
        ],
    ),
];

/// A primary with TLS, a standby without, and a node.
struct Servers {
    primary: Postgres,
    standby: Postgres,
    cluster: Cluster,
    files: TempDir,
}

impl Servers {
    async fn start() -> Result<Option<Self>> {
        if find_program("openssl").is_none() {
            kv_tier::skip("openssl on the PATH, which makes PostgreSQL's certificates")?;
            return Ok(None);
        }
        let (Some(primary), Some(mut standby)) = tokio::try_join!(Postgres::start(), Postgres::start())? else {
            return Ok(None);
        };
        let files = tempfile::tempdir()?;
        let script = include_str!("../../postgres/certificates.sh");
        let made = CommandOutput::of(Command::new("bash").args(["-c", script]).current_dir(&files)).await?;
        ensure!(made.code == Some(0), "making certificates with openssl: {}", made.stderr);
        let passwords = files.path().join("passwords");
        fs::write(&passwords, format!("localhost:{}:*:kv:p\\:\\\\w\n", primary.port()))?;
        fs::set_permissions(&passwords, fs::Permissions::from_mode(0o600))?;
        fs::write(files.path().join("services"), "[reports]\nuser=plain_only\n")?;

        for server in [&primary, &standby] {
            for user in ["by_certificate", "tls_only", "plain_only", "trusted"] {
                server.rows(&format!("CREATE USER {user} SUPERUSER")).await?;
            }
            server.write("data/pg_hba.conf", ACCESS_RULES.as_bytes())?;
        }
        // A mirror refuses this table right after its login.
        primary.rows("CREATE TABLE taken ()").await?;
        standby.write("data/standby.signal", b"")?;
        standby.crash().await?;
        standby.start_again().await?;
        let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
        Ok(Some(Self { primary, standby, cluster, files }))
    }

    async fn use_certificate(&self, name: &str) -> Result<()> {
        let install = |name: String| self.primary.write(&name, &fs::read(self.files.path().join(&name))?);
        let (certificate, key) = (install(format!("{name}.crt"))?, install(format!("{name}.key"))?);
        let root = install("root.crt".to_owned())?;
        let settings =
            [("ssl_cert_file", certificate.as_str()), ("ssl_key_file", key.as_str()), ("ssl_ca_file", root.as_str())];
        self.primary.configure(&[&settings[..], &[("ssl", "on"), ("log_connections", "on")]].concat()).await
    }

    /// Gives a command the environment of a case, and returns the URL.
    fn prepare(&self, command: &mut Command, case: &str) -> String {
        let case = case.replace("PRIMARY", &self.primary.port().to_string());
        let case = case.replace("STANDBY", &self.standby.port().to_string()).replace("SOCKETS", &self.primary.path(""));
        let mut words = case.split(' ');
        let url = format!("postgres://localhost?{}", words.next().unwrap_or_default());
        command.env_clear().current_dir(&self.files).stdin(Stdio::null()).env("HOME", self.files.path());
        command.envs([("PGUSER", "trusted"), ("PGDATABASE", "postgres"), ("SSL_CERT_FILE", "root.crt")]);
        command.env("PGPORT", self.primary.port().to_string()).envs(words.filter_map(|word| word.split_once('=')));
        url
    }

    /// Runs a mirror for a case. Returns the outcome and kvctl's output.
    async fn mirror(&self, case: &str) -> Result<(Outcome, String)> {
        let mut command = kvctl::command(&self.cluster.endpoints(), &[])?;
        let url = self.prepare(&mut command, case);
        let mut mirror = command.args(["mirror", &url, "--table", "taken"]).stderr(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(mirror.stderr.take().context("a pipe")?).lines();
        let mut printed = String::new();
        while !printed.contains("retrying after an error") {
            let Some(line) = timeout(HANG_TIMEOUT, lines.next_line()).await?? else { break };
            printed += &(line + "\n");
        }
        let outcome = if printed.contains("in a read-only transaction") {
            Standby
        } else if printed.contains("is not a mirror") {
            let log = fs::read_to_string(self.primary.path("log"))?;
            let login = log.lines().rfind(|line| line.contains("connection authorized")).context("a login")?;
            if login.contains("SSL enabled") { Tls } else { Plain }
        } else {
            Refused
        };
        Ok((outcome, printed))
    }

    async fn psql(&self, program: &Path, case: &str) -> Result<Outcome> {
        let mut command = Command::new(program);
        let url = self.prepare(&mut command, case);
        let query = "SELECT pg_is_in_recovery(), ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
        let ran = CommandOutput::of(command.args(["--no-password", "--no-psqlrc", "-Atc", query, &url])).await?;
        Ok(match (ran.code, ran.stdout.trim()) {
            (Some(2), _) => Refused,
            (_, "f|f") => Plain,
            (_, "f|t") => Tls,
            (_, "t|f") => Standby,
            _ => bail!("psql with {case}: {ran:?}"),
        })
    }

    async fn finish(self, differences: &[String]) -> Result<()> {
        ensure!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
        self.cluster.finish().await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_mirror_follows_libpqs_rules_for_tls_logins_and_hosts() -> Result<()> {
    let Some(servers) = Servers::start().await? else { return Ok(()) };
    let mut differences = Vec::new();
    for (certificate, cases) in CASES {
        servers.use_certificate(certificate).await?;
        for (case, expected, message) in *cases {
            let (outcome, printed) = servers.mirror(case).await?;
            if outcome != *expected || !printed.contains(message) {
                differences.push(format!("{certificate}, {case}: {outcome:?}, expected {expected:?}: {printed}"));
            }
        }
    }
    // An error after the authentication must not lead to a second login in plain text.
    servers.mirror("sslmode=prefer&dbname=missing").await?;
    let log = fs::read_to_string(servers.primary.path("log"))?;
    let logins: Vec<_> = log.lines().filter(|line| line.contains("database=missing")).collect();
    ensure!(matches!(logins.as_slice(), [login] if login.contains("SSL enabled")), "{logins:?}");
    servers.finish(&differences).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: needs psql 17 or newer, and logs in a thousand times"]
async fn every_sslmode_certificate_and_root_file_has_the_same_outcome_as_psql() -> Result<()> {
    let Some(psql) = std::env::var_os("PSQL").map(PathBuf::from).filter(|program| program.is_file()) else {
        return Ok(kv_tier::skip("psql 17 or newer: name it in PSQL")?);
    };
    let Some(servers) = Servers::start().await? else { return Ok(()) };
    let mut differences = Vec::new();
    for (certificate, cases) in CASES {
        servers.use_certificate(certificate).await?;
        for (case, recorded, _) in *cases {
            let outcome = servers.psql(&psql, case).await?;
            if outcome != *recorded {
                differences.push(format!("{certificate}, {case}: psql {outcome:?}, recorded {recorded:?}"));
            }
        }
    }
    let mut outcomes = Vec::new();
    for certificate in CERTIFICATES {
        servers.use_certificate(certificate).await?;
        for (case, psql_case) in combinations(certificate) {
            let ((outcome, printed), expected) = (servers.mirror(&case).await?, servers.psql(&psql, &psql_case).await?);
            if outcome != expected {
                differences.push(format!("{certificate}, {case}: {outcome:?}, psql {expected:?}: {printed}"));
            }
            outcomes.push(outcome);
        }
    }
    let counts = [Tls, Plain, Refused].map(|kind| (kind, outcomes.iter().filter(|one| **one == kind).count()));
    let server = servers.primary.value("SHOW server_version").await?.unwrap_or_default();
    let client = CommandOutput::of(Command::new(&psql).arg("--version")).await?.stdout;
    println!("{} combinations with server {server} and {}: {counts:?}", outcomes.len(), client.trim());
    servers.finish(&differences).await
}

const CERTIFICATES: [&str; 10] = [
    "version-1",
    "chained",
    "self-signed",
    "modern",
    "common-name",
    "other-name",
    "client-only",
    "expired",
    "revoked",
    "forged",
];

/// Pairs each case for the mirror with the psql case that must have the same outcome. The two differ only in the two
/// ways that docs/reference/import-export.md lists.
fn combinations(certificate: &str) -> Vec<(String, String)> {
    let same = |case: &str| (case.to_owned(), case.to_owned());
    let own = format!("{certificate}.crt");
    let mut all = vec![
        same("user=kv&channel_binding=require&passfile=passwords"),
        same("sslmode=verify-full&sslrootcert=root.crt&host=127.0.0.1"),
        same("sslmode=verify-full&sslrootcert=root.crt&ssl_max_protocol_version=TLSv1.2"),
        same("sslmode=require&sslnegotiation=direct"),
    ];
    for mode in ["disable", "allow", "prefer", "require", "verify-ca", "verify-full"] {
        // `allow` uses TLS only if the server demands it.
        let user = if mode == "allow" { "tls_only" } else { "trusted" };
        let case = |root: &str| format!("user={user}&sslmode={mode}&sslrootcert={root}");
        for root in ["root.crt", "root.crt&sslcrl=root.crl", "other.crt", "missing.crt", "system"] {
            all.push(same(&case(root)));
        }
        // Without a root file the verifying modes trust the system's CAs, which here are root.crt.
        all.push((case(""), case(if mode.starts_with("verify") { "root.crt" } else { "" })));
        // A certificate in the root file is trusted without its issuer.
        all.push((case(&own), case(if certificate == "self-signed" { &own } else { "root.crt" })));
    }
    all
}
