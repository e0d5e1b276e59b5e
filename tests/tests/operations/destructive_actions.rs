//! Destructive actions need a permission or a confirmation, as docs/reference/destructive-actions.md describes. These are the
//! guards that no other test covers. Each test tries the actions as a hurried operator would, and checks that the data
//! is still there.

mod site;

use std::fs;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::{KeyspaceLink, LinkRole, UpdateKeyspaceRequest};
use kv_tests::clients::kvctl;
use kv_tests::files::{files_below, find_program};
use kv_tests::servers::node::binary;
use kv_tests::servers::postgres::Postgres;
use kv_tests::source_tree::workspace;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::time::timeout;

use self::site::Site;

/// Starts a primary with the key `old` in `orders`, and an empty standby. Also returns the options that connect them.
async fn primary_and_standby() -> Result<(Site, Site, String)> {
    let (primary, standby) = tokio::try_join!(Site::insecure(), Site::insecure())?;
    primary.run("keyspace create orders").await?;
    primary.run("-k orders put old v").await?;
    let options = format!("--only orders --from {}", primary.cluster.endpoints().join(","));
    Ok((primary, standby, options))
}

#[tokio::test(flavor = "multi_thread")]
async fn each_deletion_needs_its_permission() -> Result<()> {
    let site = Site::secure().await?;
    for (user, grants) in [("reader", "read --grant observe"), ("writer", "read,write --grant observe")] {
        site.run(&format!("role create {user} --grant {grants}")).await?;
        site.run(&format!("user create {user} --role {user} --no-password")).await?;
        site.run(&format!("api-key create {user} --out DIR/{user}")).await?;
    }
    let lease = site.run("lease grant 1h").await?.stdout.trim().to_owned();
    for line in ["put a v", &format!("put leased v --lease {lease}"), "redis SET a v", "tenant create acme --encrypted"]
    {
        site.run(line).await?;
    }
    site.run("consumer read mails --parts 1 --idle 1ms").await?;
    site.run("export DIR/keys.jsonl").await?;
    site.run("backup create DIR/target --users").await?;
    fs::write(site.directory.path().join("batch"), "del a\n")?;
    let revoke = format!("lease revoke {lease}");
    let writes = [
        "del a",
        "put a other",
        "cas a --exists --delete",
        "expire a 1ms",
        "batch DIR/batch",
        "txn DIR/batch",
        "import DIR/keys.jsonl",
        "del --all --yes",
        "redis DEL a",
        "redis FLUSHDB",
        "redis FUNCTION FLUSH",
        &revoke,
        "consumer reset mails",
        "consumer delete mails",
        "backup restore DIR/target --only default --overwrite",
    ];
    let changes = [
        "keyspace delete default --yes",
        "keyspace update default --max-age 1h --yes",
        "tenant erase acme --confirm acme",
        "user delete reader",
        "role delete reader",
        "api-key delete 0123",
        "encryption rotate",
        "shard remove-replica 2 --node 1",
        "node drain 1",
        "node remove 1 --force not-drained",
        "upgrade finish",
    ];
    let endpoints = site.cluster.endpoints();
    let authority = site.cluster.secured().context("the cluster is secure")?.fingerprint.to_string();
    for (user, lines) in [("reader", writes.as_slice()), ("writer", changes.as_slice())] {
        let token = site.directory.path().join(user).display().to_string();
        for line in lines {
            let words = site.words(line);
            let arguments: Vec<&str> = words.iter().map(String::as_str).collect();
            let variables = [("KV_TLS_CA", authority.as_str()), ("KV_TOKEN_FILE", token.as_str())];
            let output = kvctl::expect_without_secret(&endpoints, &variables, &arguments, 1).await?;
            ensure!(output.contains("may not") || output.contains("NOPERM"), "{line}: {output}");
        }
    }
    ensure!(site.client.get("a").await?.is_some_and(|entry| entry.value == "v"));
    site.has("default", "leased").await?;
    site.has("redis0", "a").await?;
    site.run("consumer show mails").await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_many_keys_needs_a_confirmation_and_no_empty_argument_widens_it() -> Result<()> {
    let site = Site::insecure().await?;
    site.client.put("a", "v").await?;
    for (line, reason) in [
        ("keyspace delete default", "add --yes"),
        ("del --all", "add --yes"),
        ("del --prefix a", "add --yes"),
        ("del --prefix '' --yes", "--prefix is empty"),
        ("del --start '' --end b --yes", "--start is empty"),
        ("-k '' del --all --yes", "--keyspace is empty"),
        ("-k '' del --prefix a --yes", "--keyspace is empty"),
        ("expire a 0s", "must be positive"),
    ] {
        site.refuses(line, 2, reason).await?;
    }
    site.refuses("keyspace delete system --yes", 1, "holds the catalog").await?;
    ensure!(site.run("del --all --dry-run").await?.stdout.contains("1 key would be deleted"));
    for (path, expected) in [
        ("", 400),
        ("?confirm=other", 400),
        ("/keys", 400),
        ("/keys/", 404),
        ("/keys?prefix=", 400),
        ("/keys?all&dry-run", 400),
        ("/keys/a?dry_run", 400),
        ("/keys?all&dry_run", 200),
    ] {
        let (status, body) = site.rest("DELETE", &format!("/v1/keyspaces/default{path}"), "").await?;
        ensure!(status == expected, "{path}: {status} {body}");
    }
    site.has("default", "a").await?;
    ensure!(site.run("-k default del --all --yes").await?.stdout.contains("1 key deleted"));
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn flushdb_is_refused_if_the_named_keyspace_is_not_its_database() -> Result<()> {
    let site = Site::insecure().await?;
    site.run("redis SET zero v").await?;
    site.run("redis -n 3 SET three v").await?;
    for line in ["-k redis3 redis FLUSHDB", "-k default redis flushdb", "-k '' redis FLUSHDB"] {
        site.refuses(line, 2, "would delete the keys of database 0").await?;
    }
    kvctl::expect_without_secret(&site.cluster.endpoints(), &[("KV_KEYSPACE", "redis3")], &["redis", "FLUSHDB"], 2)
        .await?;
    let read = site.run("-k redis3 redis GET zero").await?;
    ensure!(read.stdout == "v\n" && read.stderr.contains("pass -n 3"), "{read:?}");
    site.run("-k redis3 redis -n 3 FLUSHDB").await?;
    ensure!(site.client.keyspace("redis3").get("three").await?.is_none());
    site.has("redis0", "zero").await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn restores_imports_and_benchmarks_keep_existing_keys_by_default() -> Result<()> {
    let site = Site::insecure().await?;
    let key = "k000000000000000";
    site.run("user create ann --no-password").await?;
    site.back_up(key, "--users").await?;
    site.run("export DIR/keys.jsonl").await?;
    site.client.put(key, "newer").await?;
    site.refuses("backup restore DIR/target", 1, "is not empty").await?;
    site.run("backup restore DIR/target --overwrite --dry-run").await?;
    let restored = site.json("backup restore DIR/target --users --rename default=before").await?;
    ensure!(restored.get("kept").is_some_and(|kept| kept.to_string().contains("ann")), "{restored}");
    site.run("import DIR/keys.jsonl --dry-run").await?;
    site.run("import DIR/keys.jsonl --if-absent").await?;
    site.refuses("-k default bench put --keys 5", 2, "pass --overwrite").await?;
    ensure!(site.client.get(key).await?.is_some_and(|entry| entry.value == "newer"));
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_backup_names_all_backups_that_need_it() -> Result<()> {
    let site = Site::insecure().await?;
    site.run("keyspace update default --retention 1h").await?;
    let full = site.back_up("a", "").await?;
    let second = site.back_up("b", "--incremental").await?;
    let third = site.back_up("c", "--incremental").await?;
    site.refuses(&format!("backup delete DIR/target {full}"), 2, &format!("({second}, {third}): add --yes")).await?;
    ensure!(site.backups("restorable").await? == json!([true, true, true]));
    let deleted = site.run(&format!("backup delete DIR/target {second} --yes")).await?;
    ensure!(deleted.stderr.contains("cannot be restored") && deleted.stderr.contains(&third), "{deleted:?}");
    ensure!(site.backups("restorable").await? == json!([true, false]));
    ensure!(site.run("backup list DIR/target").await?.stdout.contains("base missing"));
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_keeps_the_latest_restorable_backup_and_has_a_dry_run() -> Result<()> {
    let site = Site::insecure().await?;
    site.run("keyspace update default --retention 1h").await?;
    let oldest = site.back_up("a", "").await?;
    let intact = site.back_up("b", "").await?;
    let lost = site.back_up("c", "").await?;
    let broken = site.back_up("d", "--incremental").await?;
    let target = site.directory.path().join("target");
    fs::remove_dir_all(target.join("backups").join(&lost))?;
    fs::write(target.join("notes.txt"), "not a backup")?;
    site.run("backup prune DIR/target --keep 1h").await?;
    ensure!(site.backups("id").await? == json!([oldest, intact, broken]));

    site.run("backup prune DIR/target --keep 0s").await?;
    ensure!(site.backups("id").await? == json!([intact, broken]), "the last restorable backup was pruned");
    site.run(&format!("backup restore DIR/target --backup {intact} --rename default=before")).await?;
    site.has("before", "b").await?;

    let newest = site.back_up("e", "").await?;
    let files = files_below(&target)?.len();
    let planned = site.json("backup prune DIR/target --keep 0s --dry-run").await?;
    ensure!(
        planned.get("deleted") == Some(&json!([intact, broken])) && files_below(&target)?.len() == files,
        "{planned}"
    );
    site.run("backup prune DIR/target --keep 0s").await?;
    ensure!(site.backups("id").await? == json!([newest]) && target.join("notes.txt").exists());
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_keeps_backups_for_at_least_its_interval_and_after_its_deletion() -> Result<()> {
    let site = Site::start(|settings, directory| settings.line(format!("backup_folder = {directory:?}"))).await?;
    site.refuses("backup schedule create nightly DIR/target --keep 30m", 2, "keep").await?;
    let manual = site.back_up("a", "").await?;
    site.run("backup schedule create nightly DIR/target --keep 30d").await?;
    let both = wait::until("the scheduled backup", HANG_TIMEOUT, || async {
        ensure!(site.backups("state").await? == json!(["done", "done"]));
        site.backups("id").await
    })
    .await?;
    site.run("backup schedule delete nightly").await?;
    ensure!(site.backups("id").await? == both && both.get(0) == Some(&json!(manual)));
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_replaces_a_file_of_secrets_or_keys() -> Result<()> {
    let site = Site::secure().await?;
    fs::write(site.directory.path().join("passphrase"), "a long passphrase")?;
    site.run("tenant create acme --encrypted").await?;
    site.run("user create app --no-password").await?;
    site.run("settings set encrypt_at_rest=true").await?;
    site.back_up("a", "").await?;
    let writers = [
        ("secret", "cluster-secret --out"),
        ("tenant.keys", "tenant keys export --passphrase-file DIR/passphrase acme"),
        ("backup.keys", "encryption export-keys --passphrase-file DIR/passphrase"),
    ];
    let others = ["api-key create app --out", "export --format jsonl", "debug bundle", "get a --out"];
    for (name, writer) in writers {
        site.run(&format!("{writer} DIR/{name}")).await?;
        let file = site.directory.path().join(name);
        let content = fs::read(&file)?;
        for command in others.into_iter().chain([writer]) {
            let words = site.words(&format!("{command} DIR/{name}"));
            let arguments: Vec<&str> = words.iter().map(String::as_str).collect();
            let ran = kvctl::kvctl(&site.cluster.endpoints(), &arguments).await?;
            ensure!(fs::read(&file)? == content, "{command} replaced {name}");
            ensure!(ran.code != Some(0) && ran.stderr.contains(name), "{command}: {ran:?}");
        }
    }
    // `get --out` still refreshes other files.
    site.run("get a --out DIR/passphrase").await?;
    ensure!(fs::read(site.directory.path().join("passphrase"))? == b"v");
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn erasing_a_tenant_needs_its_name_again() -> Result<()> {
    let (site, insecure) = tokio::try_join!(Site::secure(), Site::insecure())?;
    for body in ["{}", r#"{"confirm": "yes"}"#] {
        let (status, response) = insecure.rest("POST", "/v1/tenants/acme/erase", body).await?;
        ensure!(status == 400 && response.contains("confirm"), "{body}: {status} {response}");
    }
    insecure.cluster.finish().await?;
    for line in ["tenant create acme --encrypted", "keyspace create orders --tenant acme", "-k orders put a v"] {
        site.run(line).await?;
    }
    site.refuses("tenant erase acme", 2, "--confirm").await?;
    site.refuses("tenant erase acme --confirm yes", 2, "nothing was erased").await?;
    site.run("tenant rotate acme").await?;
    site.has("orders", "a").await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_flag_removes_the_last_replica_of_a_shard() -> Result<()> {
    let mut site = Site::insecure().await?;
    site.client.put("a", "v").await?;
    let second = site.cluster.join_node().await?;
    let shard = *site.cluster.admin().await?.shard_ids("default").await?.first().context("a shard")?;
    site.run("balance pause").await?;
    site.run(&format!("shard move {shard} --from 1 --to 2")).await?;
    site.refuses(&format!("shard remove-replica {shard} --node 2 --force quorum"), 1, "lose all its data").await?;
    site.refuses("node remove 2 --force not-drained", 1, "refused").await?;
    site.cluster.node_mut(second).kill().await?;
    let remove = || site.refuses("node remove 2 --force not-drained --no-wait", 1, "which is not a majority");
    wait::until("the node to count as down", HANG_TIMEOUT, remove).await?;
    site.cluster.restart(second).await?;
    site.has("default", "a").await?;
    site.cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_keeps_the_data_of_a_node_and_refuses_a_directory_with_other_data() -> Result<()> {
    let mut site = Site::insecure().await?;
    site.client.put("a", "v").await?;
    site.cluster.node_mut(1).stop().await?;
    let identity = site.cluster.node(1).data_dir().join("identity.json");
    let content = fs::read(&identity)?;
    fs::remove_file(&identity)?;
    site.cluster.node_mut(1).set_variables(vec![("KV_BOOTSTRAP", "true".to_owned())]);
    let (status, log) = site.cluster.node_mut(1).start_refused().await?;
    ensure!(!status.success() && log.contains("not starting on data of an unknown node"), "{log}");
    fs::write(&identity, content)?;
    site.cluster.start_all().await?;
    site.has("default", "a").await?;
    site.cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_keeps_its_copy_of_a_keyspace_that_the_primary_created_again() -> Result<()> {
    let (primary, standby, options) = primary_and_standby().await?;
    standby.replicate(&format!("replicate run {options}"), "old").await?;
    primary.recreate_orders().await?;
    primary.run("-k orders put new v").await?;
    for command in ["run", "switchover"] {
        standby.refuses(&format!("replicate {command} {options}"), 1, "has the keys of the deleted one").await?;
    }
    let other = Site::insecure().await?;
    other.run("keyspace create orders").await?;
    let from_other = format!("replicate run --only orders --overwrite --from {}", other.cluster.endpoints().join(","));
    standby.refuses(&from_other, 1, "is a standby of cluster").await?;
    standby.has("orders", "old").await?;

    standby.replicate(&format!("replicate run {options} --overwrite"), "new").await?;
    ensure!(standby.client.keyspace("orders").get("old").await?.is_none());
    tokio::try_join!(primary.cluster.finish(), standby.cluster.finish(), other.cluster.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn discarding_the_local_writes_of_a_standby_needs_confirmation_in_a_terminal() -> Result<()> {
    let Some(script) = find_program("script") else {
        return Ok(kv_tier::skip("util-linux's script on the PATH")?);
    };
    let (primary, standby, options) = primary_and_standby().await?;
    standby.replicate(&format!("replicate run {options} --conflicts overwrite"), "old").await?;
    standby.run("-k orders put local v").await?;
    let endpoints = standby.cluster.endpoints().join(",");
    let line = format!("'{}' --endpoints {endpoints} replicate run {options}", binary("kvctl")?.display());
    // util-linux's `script` gives the command a terminal.
    let mut command = Command::new(script);
    command.args(["--quiet", "--return", "--command", &line, "/dev/null"]).env_clear().kill_on_drop(true);
    let mut running = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut keyboard = running.stdin.take().context("the standard input of script")?;
    keyboard.write_all(b"no\n").await?;
    let output = timeout(HANG_TIMEOUT, running.wait_with_output()).await.context("kvctl did not prompt")??;
    let screen = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.code() == Some(1) && screen.contains("local writes to orders are deleted"), "{screen}");
    standby.has("orders", "local").await?;
    tokio::try_join!(primary.cluster.finish(), standby.cluster.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_incomplete_standby_is_promoted_only_by_force() -> Result<()> {
    let site = Site::insecure().await?;
    let link = KeyspaceLink { role: LinkRole::Follows.into(), cluster_id: "lost".into(), ..KeyspaceLink::default() };
    let request = UpdateKeyspaceRequest { name: "default".into(), link: Some(link), ..Default::default() };
    site.client.admin().latest().update_keyspace(request).await?;
    for line in ["replicate promote --yes", "replicate promote --yes --rollback"] {
        site.refuses(line, 1, "is an incomplete copy").await?;
    }
    site.refuses("replicate promote --force", 2, "add --yes").await?;
    site.expect("put a v", 1).await?;
    site.run("replicate promote --force --yes").await?;
    site.run("put a v").await?;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_keeps_its_rows_while_a_recreated_keyspace_is_empty() -> Result<()> {
    let Some(postgres) = Postgres::start().await? else { return Ok(()) };
    let site = Site::insecure().await?;
    let url = postgres.url();
    let mirror = format!("-k orders mirror {url} --interval 100ms");
    let mirror_until = async |expected: &str| {
        let running = site.spawn(&mirror)?;
        wait::until("the rows", HANG_TIMEOUT, || async {
            let keys = postgres.value("SELECT string_agg(key, ' ' ORDER BY key) FROM orders").await?;
            ensure!(keys.as_deref() == Some(expected), "{keys:?}");
            Ok(())
        })
        .await?;
        kvctl::stop(running).await
    };
    site.run("keyspace create orders").await?;
    site.run("-k orders put old v").await?;
    mirror_until("old").await?;
    site.recreate_orders().await?;
    site.refuses(&mirror, 1, "has the rows of the deleted one").await?;
    site.run(&format!("-k orders import {url}")).await?;
    site.run("-k orders put new v").await?;
    mirror_until("new old").await?;
    site.cluster.finish().await
}

#[test]
fn no_package_script_or_chart_template_deletes_data_or_the_secret() -> Result<()> {
    let deploy = workspace().join("deploy");
    let deletions = ["rm", "rmdir", "-delete", "userdel", "deluser", "clean"];
    // Kubernetes keeps the claims of a StatefulSet unless its retention policy says otherwise. Helm deletes only the
    // objects that it rendered.
    let removable = ["whenDeleted: Delete", "whenScaled: Delete", "\nkind: PersistentVolumeClaim"];
    let scripts = files_below(&deploy.join("debian"))?;
    let templates = files_below(&deploy.join("helm/kv/templates"))?;
    ensure!(!scripts.is_empty() && !templates.is_empty());
    for script in scripts {
        let text = fs::read_to_string(&script)?;
        let mut words = text.lines().filter(|line| !line.trim_start().starts_with('#')).flat_map(str::split_whitespace);
        ensure!(!words.any(|word| deletions.contains(&word)), "{} deletes something", script.display());
    }
    for template in templates.into_iter().chain([deploy.join("kubernetes/kv.yaml")]) {
        let text = format!("\n{}", fs::read_to_string(&template)?);
        ensure!(!removable.iter().any(|line| text.contains(line)), "uninstalling {} deletes data", template.display());
        // The setup Job fills the Secret for Prometheus again at each installation.
        let renders_secret = text.contains("\nkind: Secret") && !template.ends_with("pod-monitor.yaml");
        ensure!(!renders_secret, "uninstalling {} deletes a secret", template.display());
    }
    Ok(())
}
