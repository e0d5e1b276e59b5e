//! kvctl uses the identity that the user names, even if a more privileged one is available. The files of kvctl and
//! nodes are private to their owner, and CSV exports contain no spreadsheet formulas.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use kv_tests::clients::kvctl::{expect, expect_without_secret};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::files::files_below;
use kv_tests::servers::node::binary;
use tokio::process::Command;

fn ensure_private(path: &Path) -> Result<()> {
    // A running node deletes files.
    let Ok(metadata) = path.metadata() else { return Ok(()) };
    let mode = metadata.permissions().mode() & 0o777;
    ensure!(mode & 0o077 == 0, "{} has mode {mode:o}", path.display());
    Ok(())
}

#[tokio::test]
async fn an_explicit_identity_overrides_an_exported_cluster_secret() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1)).await?;
    let endpoints = cluster.endpoints();
    let home = tempfile::tempdir()?;
    let file = |name: &str| home.path().join(name).display().to_string();
    let (config, key, password) = (file("config"), file("key"), file("password"));
    let secret = cluster.secured().context("the cluster has no secret")?.file.display().to_string();
    fs::write(&password, "a long enough password")?;
    let exported =
        [("XDG_CONFIG_HOME", &*config), ("KV_CLUSTER_SECRET_FILE", &*secret), ("KV_PASSWORD_FILE", &*password)];
    expect_without_secret(&endpoints, &exported, &["user", "create", "ann"], 0).await?;
    expect(&endpoints, &["user", "create", "robot", "--no-password"], 0).await?;
    expect(&endpoints, &["key", "create", "robot", "--out", &key], 0).await?;
    expect_without_secret(&endpoints, &exported, &["--context", "work", "login", "ann"], 0).await?;

    let token = ("KV_TOKEN_FILE", &*key);
    for (variable, flags, identity) in [
        (token, &[][..], "user robot"),
        (("KV_USER", "ann"), &[][..], "user ann"),
        (("KV_CONTEXT", "work"), &[][..], "user ann"),
        (("KV_TOKEN_FILE", ""), &[][..], "an operator"),
        (("KV_TOKEN_FILE", ""), &["--user", "ann"][..], "user ann"),
        (("KV_TOKEN_FILE", ""), &["--context", "work"][..], "user ann"),
        (token, &["--cluster-secret", &*secret][..], "an operator"),
        (("KV_CONTEXT", "work"), &["--cluster-secret", &*secret][..], "an operator"),
        (token, &["--cluster-secret", &*secret, "--user", "ann"][..], "user ann"),
    ] {
        let variables = [&exported[..], &[variable]].concat();
        let output = expect_without_secret(&endpoints, &variables, &[flags, &["whoami"]].concat(), 0).await?;
        ensure!(output.contains(identity), "{variable:?} {flags:?}: {output}");
    }
    expect_without_secret(&endpoints, &[&exported[..], &[token]].concat(), &["put", "a", "b"], 1).await?;
    expect_without_secret(&endpoints, &[&exported[..], &[("KV_TOKEN_FILE", "/no/such/file")]].concat(), &["whoami"], 6)
        .await?;

    // Without endpoints, kvctl uses the last login, and a line of the shell can name another identity.
    fs::write(file("lines"), format!("whoami\nwhoami --cluster-secret {secret}\nwhoami\n"))?;
    let mut shell = Command::new("sh");
    shell.args(["-c", "\"$0\" --timeout 60s shell <\"$1\""]).arg(binary("kvctl")?).arg(file("lines"));
    let ran = CommandOutput::of(shell.env_remove("KV_ENDPOINTS").envs(exported)).await?;
    let users: Vec<bool> =
        ran.stdout.lines().filter(|line| line.starts_with("You are")).map(|line| line.contains("user ann")).collect();
    ensure!(users == [true, false, true], "{}{}", ran.stdout, ran.stderr);
    ensure_private(&home.path().join("config/kvctl"))?;
    cluster.finish().await
}

#[tokio::test]
async fn exports_and_the_files_of_a_node_are_readable_by_their_owner_alone() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1)).await?;
    cluster.client().await?.put("card", "4111").await?;
    let directory = tempfile::tempdir()?;
    let script =
        "umask 0; for name in a.csv a.jsonl a.db; do \"$@\" export $name || exit; done; \"$@\" get card --out a";
    let mut shell = Command::new("sh");
    shell.args(["-c", script, "sh"]).arg(binary("kvctl")?).args(["--timeout", "60s", "--endpoints"]);
    let ran = CommandOutput::of(shell.args(cluster.endpoints()).current_dir(directory.path())).await?;
    let exports = files_below(directory.path())?;
    ensure!(exports.len() == 4, "{exports:?}: {}", ran.stderr);
    let data = cluster.node(1).data_dir();
    cluster.node_mut(1).stop().await?;
    for path in [exports, files_below(&data)?, vec![data.join("data"), data.join("log")]].concat() {
        ensure_private(&path)?;
    }

    fs::set_permissions(&data, fs::Permissions::from_mode(0o755))?;
    cluster.restart(1).await?;
    ensure!(cluster.client().await?.get("card").await?.is_some());
    ensure!(data.metadata()?.permissions().mode() & 0o777 == 0o755, "the mode of an existing directory was changed");
    cluster.finish().await
}

#[tokio::test]
async fn a_csv_export_holds_no_formula_and_imports_as_the_exact_bytes() -> Result<()> {
    // The base64 of the last one begins with `+`.
    let samples: [&[u8]; 13] =
        [b"=1+1", b"+1", b"-1", b"@a", b"\t=a", b"\r=a", b"\n=a", b"'=a", b"''=a", b"'", b"'a", b"=\xff", b"\xf8a"];
    let cluster = Cluster::start(Settings::default().nodes(1)).await?;
    let (client, endpoints, directory) = (cluster.client().await?, cluster.endpoints(), tempfile::tempdir()?);
    samples.iter().fold(client.batch(), |batch, sample| batch.put(sample.to_vec(), sample.to_vec())).await?;
    let path = |name: &str| directory.path().join(name).display().to_string();
    let exports = [("safe.csv", None), ("safe.tsv", None), ("raw.csv", Some("--raw"))];
    for (name, option) in exports {
        let file = path(name);
        let arguments: Vec<&str> = ["export", &*file].into_iter().chain(option).collect();
        expect(&endpoints, &arguments, 0).await?;
    }
    let safe = fs::read_to_string(path("safe.csv"))?;
    // No sample holds a comma or a quote, and only quoted cells hold a line break.
    let quoted = safe.split('"').skip(1).step_by(2);
    let unquoted = safe.split('"').step_by(2).flat_map(|part| part.split([',', '\n']));
    ensure!(!quoted.chain(unquoted).any(|cell| cell.starts_with(['=', '+', '-', '@', '\t', '\r', '\n'])), "{safe}");
    ensure!(fs::read_to_string(path("raw.csv"))?.contains("\n=1+1,=1+1,,,\n"));
    for (name, _) in exports {
        expect(&endpoints, &["import", &path(name), "--prefix", name], 0).await?;
        for sample in samples {
            let entry = client.get([name.as_bytes(), sample].concat()).await?;
            ensure!(entry.is_some_and(|entry| entry.value == sample), "{name}: {sample:?}");
        }
    }

    // An edited cell takes precedence over its base64 column, and an apostrophe in a row without base64 is data.
    fs::write(path("edited.csv"), "key,value,value_base64\nchanged,'-2,LTE=\nplain,2,LTE=\nforeign,'-1,\n")?;
    for (prefix, columns) in [("a/", &[][..]), ("b/", &["--key-column", "key", "--value-column", "value"][..])] {
        expect(&endpoints, &[&["import", &*path("edited.csv"), "--prefix", prefix][..], columns].concat(), 0).await?;
        for (key, value) in [("changed", "-2"), ("plain", "2"), ("foreign", "'-1")] {
            let entry = client.get(format!("{prefix}{key}")).await?;
            ensure!(entry.is_some_and(|entry| entry.value == value), "{prefix}{key}");
        }
    }
    cluster.finish().await
}
