//! Backups of encrypted keyspaces and of users.
//!
//! The values of an encrypted keyspace are encrypted in its backups and its archive too. A restore needs the tenant's
//! keys, so it fails once the tenant is erased. A damaged encrypted file is refused by name. Restored users keep their
//! credentials and permissions, and gain no others.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::Client;
use kv_client::connection::Credentials;
use kv_client::latest::access::{CreateKeyRequest, OpenDataKeyRequest};
use kv_tests::clients::kvctl::{expect, kvctl, start};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use kv_tests::wait;
use kv_tier::limit;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Part of every value that must not appear in plaintext in a backup target.
const MARKER: &str = "plaintext-that-must-not-be-found";

const PASSWORD: &str = "correct horse";

/// Starts a secure cluster of one node.
async fn secure_cluster() -> Result<Cluster> {
    Cluster::start(Settings::default().nodes(1).shards(1).secure()).await
}

async fn run(cluster: &Cluster, command: &str, code: i32) -> Result<String> {
    let ran = expect(&cluster.endpoints(), &command.split(' ').collect::<Vec<_>>(), code).await?;
    Ok(ran.stdout + &ran.stderr)
}

async fn values(cluster: &Cluster, keyspace: &str) -> Result<Vec<String>> {
    let entries: Vec<_> = cluster.client().await?.keyspace(keyspace).scan().stream().try_collect().await?;
    let text = |entry: kv_client::Entry| {
        format!("{}={}", String::from_utf8_lossy(&entry.key), String::from_utf8_lossy(&entry.value).replace(MARKER, ""))
    };
    Ok(entries.into_iter().map(text).collect())
}

/// Returns the encrypted files below a directory of a backup target.
fn encrypted_files(target: &Path, directory: &str) -> Result<Vec<PathBuf>> {
    let mut files = files_below(&target.join(directory))?;
    files.retain(|file| fs::read(file).is_ok_and(|bytes| bytes.starts_with(b"kvbackup\x01\x01")));
    files.sort();
    Ok(files)
}

/// Creates an encrypted keyspace with retention, a full and an incremental backup, and an archive with later changes.
async fn create_backups_and_archive(cluster: &Cluster, target: &str) -> Result<()> {
    run(cluster, "tenant create acme --sealed", 0).await?;
    run(cluster, "keyspace create safe --range --tenant acme --retention 1h", 0).await?;
    let safe = cluster.client().await?.keyspace("safe");
    wait::until("the keyspace to serve", WAIT_TIMEOUT, async || Ok(safe.get("x").await?)).await?;
    safe.batch().put("a", format!("{MARKER}1")).put("b", format!("{MARKER}1")).put("c", format!("{MARKER}1")).await?;
    let secret = cluster.secured().context("the cluster is not secure")?.file.display().to_string();
    let archive = ["--cluster-secret", &secret, "backup", "archive", target, "--only", "safe", "--interval", "200ms"];
    let mut archiving = start(&cluster.endpoints(), &archive)?;
    wait::until("the archive to start", WAIT_TIMEOUT, async || {
        ensure!(!encrypted_files(Path::new(target), "archive")?.is_empty(), "the archive has no file");
        Ok(())
    })
    .await?;
    run(cluster, &format!("backup create {target}"), 0).await?;
    safe.batch().put("a", format!("{MARKER}2")).delete("b").await?;
    run(cluster, &format!("backup create {target} --incremental"), 0).await?;
    wait::until("the archive to have a change", WAIT_TIMEOUT, async || {
        let files = encrypted_files(Path::new(target), "archive")?;
        ensure!(files.iter().any(|file| file.display().to_string().ends_with("-0001")), "{files:?}");
        Ok(())
    })
    .await?;
    safe.put("d", format!("{MARKER}3")).await?;
    wait::until("the archive to have the last change", WAIT_TIMEOUT, async || {
        let restore = format!("backup restore {target} --only safe --rename safe=latest --at latest --overwrite");
        run(cluster, &restore, 0).await?;
        ensure!(values(cluster, "latest").await? == ["a=2", "c=1", "d=3"], "the last change is missing");
        Ok(())
    })
    .await?;
    archiving.kill().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_backups_are_restored_with_the_tenants_keys_until_it_is_erased() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (target, keys, passphrase) = (dir.path().join("target"), dir.path().join("keys"), dir.path().join("pass"));
    let (directory, target, keys) = (target.clone(), target.display().to_string(), keys.display().to_string());
    fs::write(&passphrase, "a long passphrase\n")?;
    let (cluster, new) = (secure_cluster().await?, secure_cluster().await?);
    create_backups_and_archive(&cluster, &target).await?;
    ensure!(
        run(&cluster, "tenant list", 0).await?.contains("safe, latest"),
        "the restored keyspace does not belong to the tenant"
    );

    let file = encrypted_files(&directory, "backups")?.into_iter().next().context("no file is encrypted")?;
    let bytes = fs::read(file)?;
    // The file header and the first frame's header are followed by a length-prefixed field: the wrapped data key.
    let length = usize::from(*bytes.get(26).context("a length")?);
    let sealed_key = bytes.get(27..27 + length).context("a key")?.to_vec().into();
    let request = OpenDataKeyRequest { tenant: "acme".into(), sealed_key };
    let data_key = cluster.client().await?.admin().latest().open_data_key(request).await?.key;
    for file in files_below(&directory)? {
        let bytes = fs::read(&file)?;
        for plaintext in [MARKER.as_bytes(), &data_key] {
            ensure!(
                !bytes.windows(plaintext.len()).any(|window| window == plaintext),
                "{} contains plaintext",
                file.display()
            );
        }
    }

    let refused = run(&new, &format!("backup restore {target}"), 1).await?;
    ensure!(
        refused.contains("which this cluster does not have") && refused.contains("tenant keys import"),
        "{refused}"
    );
    let protected = format!("{keys} --passphrase-file {}", passphrase.display());
    run(&cluster, "tenant rotate acme", 0).await?;
    run(&cluster, &format!("tenant keys export acme {protected}"), 0).await?;
    run(&new, &format!("tenant keys import {protected}"), 0).await?;
    run(&new, &format!("tenant keys import {protected}"), 0).await?;
    run(&new, &format!("backup restore {target} --at latest"), 0).await?;
    ensure!(values(&new, "safe").await? == ["a=2", "c=1", "d=3"]);
    // The new cluster encrypts the keyspace with its own key.
    run(&new, &format!("backup create {target}-new"), 0).await?;
    run(&new, &format!("backup restore {target}-new --rename safe=again --rename default=d2"), 0).await?;
    ensure!(values(&new, "again").await? == ["a=2", "c=1", "d=3"]);

    run(&cluster, "tenant erase acme --confirm acme", 0).await?;
    let refused = run(&cluster, &format!("backup restore {target} --rename safe=again --rename default=d2"), 1).await?;
    ensure!(refused.contains("tenant acme was erased") && refused.contains("safe"), "{refused}");
    let listed = run(&cluster, "keyspace list", 0).await?;
    ensure!(!listed.contains("again") && !listed.contains("d2"), "the refused restore created a keyspace: {listed}");
    run(&cluster, &format!("tenant keys export acme {keys}-2 --passphrase-file {}", passphrase.display()), 1).await?;
    cluster.finish().await?;
    new.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_modified_truncated_or_swapped_encrypted_file_is_refused_by_name() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let target = dir.path().display().to_string();
    let cluster = secure_cluster().await?;
    create_backups_and_archive(&cluster, &target).await?;
    let restore = format!("backup restore {target} --only safe --rename safe=again --at latest");
    let refused = async |file: &Path| {
        let name = file.file_name().and_then(|name| name.to_str()).context("a name")?;
        let ran = kvctl(&cluster.endpoints(), &restore.split(' ').collect::<Vec<_>>()).await?;
        ensure!(ran.code != Some(0) && ran.stderr.contains(name), "{name}: {ran:?}");
        Ok(())
    };
    let backups = encrypted_files(dir.path(), "backups")?;
    // Keeps only the archive files that hold changes.
    let mut archived = encrypted_files(dir.path(), "archive")?;
    archived.retain(|file| !file.display().to_string().ends_with("-0000"));
    for files in [&backups, &archived] {
        let [.., other, file] = files.as_slice() else { anyhow::bail!("too few files: {files:?}") };
        let whole = fs::read(file)?;
        let mut changed = whole.clone();
        *changed.get_mut(whole.len() / 2).context("the file is empty")? ^= 1;
        for damaged in [changed.as_slice(), whole.get(..whole.len() - 1).context("the file is empty")?] {
            fs::write(file, damaged)?;
            refused(file).await?;
        }
        let whole_other = fs::read(other)?;
        fs::write(file, &whole_other)?;
        fs::write(other, &whole)?;
        refused(other).await?;
        fs::write(file, &whole)?;
        fs::write(other, &whole_other)?;
    }
    let listed = run(&cluster, "keyspace list", 0).await?;
    ensure!(!listed.contains("again"), "a refused restore created a keyspace: {listed}");
    run(&cluster, &restore, 0).await?;
    cluster.finish().await
}

async fn client(cluster: &Cluster, credentials: Credentials) -> Result<Client> {
    let tls = cluster.secured().context("the cluster is not secure")?.anonymous_connector()?;
    let client = Client::builder().endpoints(cluster.endpoints()).timeout(limit(Duration::from_secs(5)));
    Ok(client.tls(tls).credentials(credentials).build_lazy()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_users_keep_their_credentials_and_gain_no_permissions() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let target = dir.path().join("target").display().to_string();
    let (cluster, new) = (secure_cluster().await?, secure_cluster().await?);
    for command in [
        "tenant create busy --ops 5000",
        "keyspace create orders --tenant busy",
        "keyspace create others",
        "role create app --grant read,write:orders:app/ --grant read:others",
        "user create ann --role app --no-password --tenant busy",
        "user create bot --role app --no-password",
    ] {
        run(&cluster, command, 0).await?;
    }
    let admin = cluster.client().await?.admin().latest();
    let password = Some(PASSWORD.to_owned());
    let request = kv_client::latest::access::SaveUserRequest { name: "ann".into(), password, ..Default::default() };
    admin.save_user(request).await?;
    let request = CreateKeyRequest { user: "bot".into(), note: "web".into(), ..Default::default() };
    let key = admin.create_key(request).await?.key;
    let orders = cluster.client().await?.keyspace("orders");
    wait::until("the keyspace to serve", WAIT_TIMEOUT, async || Ok(orders.get("x").await?)).await?;
    orders.batch().put("app/1", "one").put("secret", "two").await?;
    run(&cluster, &format!("backup create {target}"), 0).await?;
    let none = run(&new, &format!("backup restore {target} --users"), 1).await?;
    ensure!(none.contains("has no users"), "{none}");
    run(&cluster, &format!("backup create {target} --users"), 0).await?;

    // The role has a grant on `others`. The new cluster has an unrelated keyspace of that name.
    run(&new, "keyspace create others", 0).await?;
    let restore = format!("backup restore {target} --users --only orders --rename orders=o2");
    let message = run(&new, &restore, 0).await?;
    ensure!(
        message.contains("2 users and 1 role") && message.contains("Role app has no permissions on others"),
        "{message}"
    );
    for credentials in [Credentials::password("ann", PASSWORD), Credentials::bearer(key)] {
        let user = client(&new, credentials).await?;
        let orders = user.keyspace("o2");
        ensure!(orders.get("app/1").await?.is_some_and(|entry| entry.value == "one"));
        orders.put("app/2", "two").await?;
        for denied in
            [orders.get("secret").await.err(), user.keyspace("others").get("x").await.err(), user.get("x").await.err()]
        {
            let message = denied.context("the user has too many permissions")?;
            ensure!(message.service().is_some_and(|error| error.reason() == "PERMISSION_DENIED"), "{message}");
        }
    }
    let tenants = run(&new, "tenant list", 0).await?;
    ensure!(tenants.contains("busy") && tenants.contains("o2") && tenants.contains("of 5000"), "{tenants}");

    // By default, a restore leaves existing users and roles unchanged.
    run(&new, "role revoke app write:o2:app/", 0).await?;
    let again = run(&new, &format!("{restore} --rename orders=o3"), 0).await?;
    ensure!(again.contains("are unchanged: role app, user ann, user bot"), "{again}");
    cluster.finish().await?;
    new.finish().await
}
