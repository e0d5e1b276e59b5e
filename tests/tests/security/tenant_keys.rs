//! Only `tenant erase` destroys a tenant's keys, and kvctl reports which keys a restore needs before the operator needs
//! them.
//!
//! The tests in `backup` cover the content of encrypted backups and the manual's recovery drill.

use std::fs;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use kv_client::latest::access::{DeleteTenantRequest, ListTenantsRequest};
use kv_client::latest::admin::GetCatalogRequest;
use kv_client::tls::secret::ClusterSecret;
use kv_proto::levels::KEPT_TENANT_KEYS;
use kv_tests::clients::kvctl::{command, expect, expect_without_secret, kvctl, start, stop};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::timeout;

/// A secure cluster in which the encrypted tenant acme has the keyspace orders, and a directory for files.
struct Shop {
    cluster: Cluster,
    directory: TempDir,
}

impl Shop {
    async fn start(settings: Settings) -> Result<Self> {
        let shop =
            Self { cluster: Cluster::start(settings.shards(1).secure()).await?, directory: tempfile::tempdir()? };
        fs::write(shop.directory.path().join("passphrase"), "a long passphrase\n")?;
        shop.create_tenant().await?;
        Ok(shop)
    }

    async fn create_tenant(&self) -> Result<()> {
        self.run("tenant create acme --encrypted --ops 5000", 0).await?;
        self.run("keyspace create orders --tenant acme", 0).await?;
        self.run("-k orders put order/1 paid", 0).await.map(drop)
    }

    fn arguments(&self, command: &str) -> Vec<String> {
        command.split(' ').map(|word| word.replace("DIR", &self.directory.path().display().to_string())).collect()
    }

    /// Runs kvctl as an operator. `DIR` stands for the directory.
    async fn run(&self, command: &str, code: i32) -> Result<String> {
        let arguments = self.arguments(command);
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let ran = expect(&self.cluster.endpoints(), &arguments, code).await?;
        Ok(ran.stdout + &ran.stderr)
    }

    async fn delete_keyspace(&self) -> Result<()> {
        self.run("keyspace delete orders --yes", 0).await?;
        wait::until("the keyspace to be gone", HANG_TIMEOUT, async || {
            ensure!(!self.run("tenant list", 0).await?.contains("orders"));
            Ok(())
        })
        .await
    }

    async fn deleted_tenants(&self) -> Result<Value> {
        let listed: Value = serde_json::from_str(&self.run("tenant list -o json", 0).await?)?;
        listed.get("deleted_tenants").cloned().context("deleted tenants are not listed")
    }

    async fn doctor_warns(&self) -> Result<bool> {
        let ran = kvctl(&self.cluster.endpoints(), &["doctor", "--quick", "-o", "json"]).await?;
        ensure!(ran.stdout.contains("findings"), "{ran:?}");
        Ok(ran.stdout.contains("tenant-key-not-exported"))
    }

    fn key_file_size(&self, node: usize) -> Result<u64> {
        Ok(fs::metadata(self.cluster.node(node).data_dir().join("tenant-keys"))?.len())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_tenant_keeps_its_keys_and_a_restore_uses_them() -> Result<()> {
    let mut shop = Shop::start(Settings::default().nodes(1)).await?;
    shop.run("backup create DIR/backups --only orders", 0).await?;
    shop.delete_keyspace().await?;
    let deleted = shop.run("tenant delete acme", 0).await?;
    ensure!(deleted.contains("keeps its encryption keys") && deleted.contains("audit events"), "{deleted}");
    ensure!(shop.doctor_warns().await?, "the backup is now the only copy, and its key was never exported");
    shop.run("tenant delete acme", 1).await?;
    shop.run("keyspace create other --tenant acme", 1).await?;
    ensure!(shop.run("tenant list", 0).await?.contains("deleted, keys kept"));
    // Clients of earlier releases would take a listed tenant for an existing one.
    let admin = shop.cluster.client().await?.admin().latest();
    ensure!(admin.list_tenants(ListTenantsRequest {}).await?.tenants.is_empty());
    ensure!(admin.get_catalog(GetCatalogRequest {}).await?.catalog.context("no catalog")?.tenants.is_empty());

    // A node that joins after the deletion gets the keys too.
    let joined = shop.cluster.join_node().await?;
    wait::until("the new node to have the keys", HANG_TIMEOUT, async || {
        ensure!(shop.key_file_size(joined)? == shop.key_file_size(1)?);
        Ok(())
    })
    .await?;

    shop.run("tenant create acme", 0).await?;
    ensure!(shop.run("tenant erase acme --confirm acme", 1).await?.contains("is not encrypted"));
    ensure!(shop.run("backup restore DIR/backups", 1).await?.contains("delete the unencrypted tenant"));
    shop.run("tenant delete acme", 0).await?;
    shop.run("backup restore DIR/backups --dry-run", 0).await?;
    ensure!(shop.deleted_tenants().await?[0]["name"] == "acme", "a dry run created the tenant");
    shop.run("backup restore DIR/backups", 0).await?;
    ensure!(shop.run("-k orders get order/1", 0).await?.trim() == "paid");
    ensure!(shop.run("tenant list", 0).await?.contains("of 5000") && shop.deleted_tenants().await? == json!([]));
    shop.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_tenant_needs_only_the_manage_permission() -> Result<()> {
    let shop = Shop::start(Settings::default().nodes(1)).await?;
    for command in [
        "tenant create plain",
        "tenant create vault --encrypted",
        "role create manager --grant manage",
        "user create manager --role manager --no-password",
        "api-key create manager --out DIR/manager.key",
    ] {
        shop.run(command, 0).await?;
    }
    let ca = shop.cluster.secured().context("no secret")?.fingerprint.to_string();
    let key = shop.directory.path().join("manager.key").display().to_string();
    let variables = [("KV_TLS_CA", ca.as_str()), ("KV_TOKEN_FILE", key.as_str())];
    expect_without_secret(&shop.cluster.endpoints(), &variables, &["tenant", "delete", "plain"], 0).await?;
    ensure!(!shop.run("tenant list", 0).await?.contains("plain"));
    expect_without_secret(&shop.cluster.endpoints(), &variables, &["tenant", "delete", "vault"], 0).await?;
    ensure!(shop.deleted_tenants().await?[0]["name"] == "vault");
    shop.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_and_rest_keep_the_keys_too() -> Result<()> {
    let shop = Shop::start(Settings::default().nodes(1)).await?;
    shop.run("backup create DIR/backups --only orders", 0).await?;
    fs::write(shop.directory.path().join("short.yaml"), "tenants: {other: {}}\nkeyspaces: {notes: {tenant: other}}\n")?;
    shop.run("apply DIR/short.yaml --prune --yes", 0).await?;
    ensure!(shop.deleted_tenants().await?[0]["name"] == "acme");
    ensure!(shop.run("tenant create acme --encrypted", 0).await?.contains("keys of the deleted tenant"));
    fs::write(shop.directory.path().join("new.yaml"), "tenants: {shop: {encrypted: true}}\n")?;
    ensure!(shop.run("apply DIR/new.yaml", 0).await?.contains("kvctl tenant keys export shop FILE"));

    shop.run("security disable", 0).await?;
    let address = shop.cluster.node(1).http_address();
    ensure!(http::send(&address, "DELETE", "/v1/tenants/acme", "").await?.status == 200);
    let listed: Value = serde_json::from_str(&http::get(&address, "/v1/tenants").await?.1)?;
    ensure!(listed["deleted_tenants"][0]["name"] == "acme", "{listed}");
    let (_, page) = http::get(&address, "/console/users").await?;
    ensure!(page.contains("keeps the encryption keys of these deleted tenants"), "{page}");

    shop.run("tenant keys export acme DIR/acme.keys --passphrase-file DIR/passphrase", 0).await?;
    shop.run("backup verify DIR/backups --keys DIR/acme.keys --passphrase-file DIR/passphrase", 0).await?;
    shop.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_erasing_destroys_the_keys_of_a_deleted_tenant() -> Result<()> {
    let shop = Shop::start(Settings::default().nodes(1)).await?;
    shop.run("backup create DIR/backups --only orders", 0).await?;
    shop.delete_keyspace().await?;
    shop.run("tenant delete acme", 0).await?;
    shop.run("tenant erase acme --confirm other", 2).await?;
    ensure!(shop.key_file_size(1)? > 0);
    shop.run("tenant erase acme --confirm acme", 0).await?;
    ensure!(shop.key_file_size(1)? == 0 && shop.deleted_tenants().await?[0]["erased"] == true);
    ensure!(shop.run("backup restore DIR/backups", 1).await?.contains("was erased"));

    shop.create_tenant().await?;
    ensure!(shop.deleted_tenants().await? == json!([]));
    ensure!(shop.run("backup restore DIR/backups --overwrite", 1).await?.contains("this cluster does not have"));
    shop.delete_keyspace().await?;
    for command in ["tenant delete acme", "tenant erase acme --confirm acme", "tenant delete acme"] {
        shop.run(command, 0).await?;
    }
    ensure!(shop.deleted_tenants().await? == json!([]));
    shop.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unwritable_key_file_prevents_new_keys_and_delays_erasure() -> Result<()> {
    let shop = Shop::start(Settings::default().expect("the keys of an erased tenant are not destroyed yet")).await?;
    let tenants = async || {
        let listed: Value = serde_json::from_str(&shop.run("tenant list -o json", 0).await?)?;
        let listed = listed["tenants"].as_array().context("tenants are not listed")?;
        anyhow::Ok(listed.iter().map(|tenant| json!([tenant["name"], tenant["keys"]])).collect::<Vec<_>>())
    };
    let before = tenants().await?;
    // A directory in place of the temporary file makes every write of the key file fail.
    let obstacle = shop.cluster.node(2).data_dir().join("tenant-keys.tmp");
    fs::create_dir(&obstacle)?;

    let healthy = [shop.cluster.node(1).address()];
    for arguments in [&["tenant", "create", "bank", "--encrypted"][..], &["tenant", "rotate", "acme"][..]] {
        let refusal = expect(&healthy, arguments, 1).await?.stderr;
        // If node 2 leads the catalog, it may generate the key itself and report its own error.
        ensure!(refusal.contains("did not store the new key") || refusal.contains("tenant-keys.tmp"), "{refusal}");
    }
    wait::until("the tenants and their keys to be as before", HANG_TIMEOUT, async || {
        ensure!(tenants().await? == before);
        Ok(())
    })
    .await?;
    shop.run("-k orders put order/2 sent", 0).await?;
    ensure!(shop.run("-k orders get order/1", 0).await?.trim() == "paid");

    ensure!(shop.run("tenant erase acme --confirm acme", 5).await?.contains("Not final"));
    ensure!(shop.key_file_size(2)? > 0);
    fs::remove_dir(&obstacle)?;
    wait::until("the node to destroy the key without another command", HANG_TIMEOUT, async || {
        ensure!(shop.key_file_size(2)? == 0);
        Ok(())
    })
    .await?;
    ensure!(shop.run("tenant erase acme --confirm acme", 0).await?.contains("No node has them"));
    shop.run("tenant create bank --encrypted", 0).await?;
    shop.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_encrypted_tenant_is_not_deleted_before_the_upgrade_is_finished() -> Result<()> {
    let mut shop = Shop::start(Settings::default().nodes(1)).await?;
    shop.cluster.node_mut(1).kill().await?;
    shop.cluster.node(1).wipe()?;
    shop.cluster.node_mut(1).set_known_level(Some(KEPT_TENANT_KEYS - 1));
    shop.cluster.start_all().await?;
    shop.run("tenant create acme --encrypted", 0).await?;
    ensure!(shop.run("tenant delete acme", 1).await?.contains("kvctl upgrade finish"));
    let admin = shop.cluster.client().await?.admin().latest();
    let refusal = admin.delete_tenant(DeleteTenantRequest { name: "acme".into() }).await.err();
    ensure!(refusal.context("the node deleted the tenant")?.to_string().contains("kvctl upgrade finish"));

    // Nodes of earlier builds must be able to import this.
    shop.run("tenant keys export acme DIR/acme.keys --passphrase-file DIR/passphrase", 0).await?;
    ensure!(!fs::read_to_string(shop.directory.path().join("acme.keys"))?.contains('.'));
    shop.run("tenant erase acme --confirm acme", 0).await?;
    shop.run("tenant delete acme", 0).await?;
    shop.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_and_doctor_warn_until_the_current_key_is_exported() -> Result<()> {
    let shop = Shop::start(Settings::default().line("encrypt_at_rest = true")).await?;
    ensure!(!shop.doctor_warns().await?, "the tenant has no backup yet");
    let created = shop.run("backup create DIR/backups", 0).await?;
    for item in ["the cluster secret sha256:", "kvctl tenant keys export acme", "NOT EXPORTED"] {
        ensure!(created.contains(item), "{created}");
    }
    let doctor_warns = async |expected| {
        wait::until("doctor to update its warning", HANG_TIMEOUT, async || {
            ensure!(shop.doctor_warns().await? == expected);
            Ok(())
        })
        .await
    };
    doctor_warns(true).await?;
    shop.run("tenant keys export acme DIR/missing/keys --passphrase-file DIR/passphrase", 6).await?;
    ensure!(shop.doctor_warns().await?, "a failed export was recorded as done");

    // Each node must be able to record an export, whether or not it leads the catalog.
    for (number, node) in shop.cluster.nodes().enumerate() {
        let export = shop.arguments(&format!("tenant keys export acme DIR/{number} --passphrase-file DIR/passphrase"));
        expect(&[node.address()], &export.iter().map(String::as_str).collect::<Vec<_>>(), 0).await?;
        doctor_warns(false).await?;
        ensure!(fs::read_to_string(shop.directory.path().join(number.to_string()))?.starts_with("kvtenant-2."));
        shop.run("tenant rotate acme", 0).await?;
        doctor_warns(true).await?;
    }
    shop.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_decrypts_a_backup_with_key_files_alone_and_names_the_missing_ones() -> Result<()> {
    let mut shop = Shop::start(Settings::default().nodes(1).line("encrypt_at_rest = true")).await?;
    shop.run("put greeting hello", 0).await?;
    shop.run("tenant keys export acme DIR/early.keys --passphrase-file DIR/passphrase", 0).await?;
    shop.run("tenant rotate acme", 0).await?;
    shop.run("tenant keys export acme DIR/acme.keys --passphrase-file DIR/passphrase", 0).await?;
    shop.run("encryption export-keys DIR/backup.keys --passphrase-file DIR/passphrase", 0).await?;
    let created: Value = serde_json::from_str(&shop.run("backup create DIR/backups -o json", 0).await?)?;
    let needs = &created["backup"]["restore_needs"];
    ensure!(needs["tenants"] == json!(["acme"]) && needs["backup_keys"][0].is_string(), "{needs}");
    let directory = shop.directory.path();
    fs::copy(shop.cluster.secured().context("no secret")?.file, directory.join("secret"))?;
    fs::write(directory.join("other"), ClusterSecret::generate()?.reveal())?;
    let both = ["acme.keys", "secret"].map(|name| fs::read_to_string(directory.join(name)));
    fs::write(directory.join("all"), both.into_iter().collect::<Result<String, _>>()?)?;

    // An incremental backup does not need the keys of an erased tenant in its base.
    shop.run("keyspace create history --retention 1h", 0).await?;
    shop.run("backup create DIR/chain", 0).await?;
    shop.run("tenant erase acme --confirm acme", 0).await?;
    let incremental: Value =
        serde_json::from_str(&shop.run("backup create DIR/chain --incremental -o json", 0).await?)?;
    ensure!(incremental["backup"]["base"].is_string(), "{incremental}");
    shop.run("backup verify DIR/chain --keys DIR/secret", 0).await?;
    shop.cluster.node_mut(1).stop().await?;

    for (options, code, expected) in [
        ("", 0, "repeat this command with --keys"),
        (" --keys DIR/secret --keys DIR/acme.keys --passphrase-file DIR/passphrase", 0, "decrypt all of it"),
        (" --keys DIR/backup.keys --keys DIR/acme.keys --passphrase-file DIR/passphrase", 0, "decrypt all of it"),
        (" --keys DIR/all --passphrase-file DIR/passphrase", 0, "decrypt all of it"),
        (" --keys DIR/secret --only default", 0, "decrypt default"),
        (" --keys DIR/secret", 1, "lack the keys of tenant acme"),
        (" --keys DIR/other --keys DIR/acme.keys --passphrase-file DIR/passphrase", 1, "lack the cluster secret"),
        (" --keys DIR/secret --keys DIR/early.keys --passphrase-file DIR/passphrase", 1, "the export is older"),
        (" --keys DIR/secret --keys DIR/acme.keys --passphrase-file DIR/other", 1, "the passphrase is wrong"),
        (" --keys DIR/passphrase", 2, "must hold only cluster secrets"),
    ] {
        let arguments = shop.arguments(&format!("backup verify DIR/backups{options}"));
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let output = expect_without_secret(&shop.cluster.endpoints(), &[], &arguments, code).await?;
        ensure!(output.contains(expected), "{options}: {output}");
    }
    shop.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_also_needs_the_later_keys_of_the_archive() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = directory.path().join("backups").display().to_string();
    let shop = Shop::start(Settings::default().nodes(1)).await?;
    shop.run("keyspace update orders --retention 1h", 0).await?;
    shop.run("tenant keys export acme DIR/early.keys --passphrase-file DIR/passphrase", 0).await?;
    let secret = shop.cluster.secured().context("no secret")?.file.display().to_string();
    let archive =
        ["--cluster-secret", &secret, "backup", "archive", &target, "--only", "orders", "--interval", "200ms"];
    let verify = |keys| format!("backup verify {target} --keys DIR/{keys} --passphrase-file DIR/passphrase");

    let archiver = start(&shop.cluster.endpoints(), &archive)?;
    wait::until("a backup that the archive continues", HANG_TIMEOUT, async || {
        if !directory.path().join("backups/backups").exists() {
            ensure!(directory.path().join("backups/archive").exists());
            shop.run(&format!("backup create {target} --only orders"), 0).await?;
        }
        shop.run("-k orders put order/2 paid", 0).await?;
        ensure!(shop.run(&verify("early.keys"), 0).await?.contains("with its archive"));
        Ok(())
    })
    .await?;
    stop(archiver).await?;

    shop.run("tenant rotate acme", 0).await?;
    shop.run("-k orders put order/3 paid", 0).await?;
    let archiver = start(&shop.cluster.endpoints(), &archive)?;
    wait::until("the archive to use the new key", HANG_TIMEOUT, async || {
        ensure!(shop.run(&verify("early.keys"), 1).await?.contains("the export is older"));
        Ok(())
    })
    .await?;
    stop(archiver).await?;
    shop.run("tenant keys export acme DIR/acme.keys --passphrase-file DIR/passphrase", 0).await?;
    ensure!(shop.run(&verify("acme.keys"), 0).await?.contains("with its archive"));
    shop.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_restore_names_all_missing_keys() -> Result<()> {
    let shop = Shop::start(Settings::default().nodes(1).line("encrypt_at_rest = true")).await?;
    for command in [
        "put greeting hello",
        "tenant create bank --encrypted",
        "keyspace create accounts --tenant bank",
        "-k accounts put account/1 open",
        "backup create DIR/backups",
        "tenant keys export acme DIR/acme.keys --passphrase-file DIR/passphrase",
        "tenant keys export bank DIR/bank.keys --passphrase-file DIR/passphrase",
        "encryption export-keys DIR/backup.keys --passphrase-file DIR/passphrase",
    ] {
        shop.run(command, 0).await?;
    }
    // This cluster has another secret, a tenant acme with other keys, and no tenant bank.
    let other = Shop::start(Settings::default().nodes(1)).await?;
    let files = shop.directory.path().display().to_string();
    let restore = format!("backup restore {files}/backups --rename orders=restored");
    let mut missing = vec!["the cluster secret", "tenant acme", "tenant bank"];
    for (import, file) in
        [("tenant keys import", "bank"), ("tenant keys import", "acme"), ("encryption import-keys", "backup")]
    {
        let refusal = other.run(&restore, 1).await?;
        for key in ["the cluster secret", "tenant acme", "tenant bank"] {
            ensure!(refusal.contains(key) == missing.contains(&key), "{key}: {refusal}");
        }
        other.run(&format!("{import} {files}/{file}.keys --passphrase-file DIR/passphrase"), 0).await?;
        missing.pop();
    }
    other.run(&restore, 0).await?;
    other.cluster.finish().await?;
    shop.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn archiving_and_running_a_schedule_name_the_keys_that_a_restore_needs() -> Result<()> {
    const EXPORT: &str = "kvctl tenant keys export acme FILE";
    let backups = tempfile::tempdir()?;
    let shop = Shop::start(Settings::default().nodes(1).line(format!("backup_folder = {:?}", backups.path()))).await?;
    shop.run("keyspace update orders --retention 1h", 0).await?;
    for (keyspace, needs_keys) in [("orders", true), ("default", false)] {
        let target = backups.path().join(keyspace);
        shop.run(&format!("backup schedule create {keyspace} {} --only {keyspace}", target.display()), 0).await?;
        let output = shop.run(&format!("backup schedule run {keyspace}"), 0).await?;
        ensure!(output.contains(EXPORT) == needs_keys, "{output}");
    }

    let mut archive = command(&shop.cluster.endpoints(), &[])?;
    archive.arg("--cluster-secret").arg(shop.cluster.secured().context("no secret")?.file);
    let mut archiver = archive.args(shop.arguments("backup archive DIR/archive")).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(archiver.stderr.take().context("no standard error")?).lines();
    while !timeout(HANG_TIMEOUT, lines.next_line()).await??.context("the archiver has exited")?.contains(EXPORT) {}
    stop(archiver).await?;
    shop.cluster.finish().await
}
