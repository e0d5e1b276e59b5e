//! `kvctl whoami` shows a user's grants in the terms in which they were given.

use anyhow::{Result, ensure};
use kv_tests::clients::kvctl::{expect, expect_without_secret};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;

#[tokio::test]
async fn whoami_names_the_keyspaces_of_a_user_that_may_not_list_keyspaces() -> Result<()> {
    let cluster = Cluster::start(Settings::default().secure().nodes(1).shards(1)).await?;
    let (endpoints, directory) = (cluster.endpoints(), tempfile::tempdir()?);
    let key = directory.path().join("key").display().to_string();
    for arguments in [
        &["keyspace", "create", "orders"][..],
        &["role", "create", "app", "--grant", "read:default:app/", "--grant", "write:orders"],
        &["user", "create", "robot", "--no-password", "--role", "app"],
        &["key", "create", "robot", "--out", &key],
    ] {
        expect(&endpoints, arguments, 0).await?;
    }
    let robot = [("KV_TOKEN_FILE", key.as_str())];
    let text = expect_without_secret(&endpoints, &robot, &["whoami"], 0).await?;
    ensure!(text.contains("read keys with app/ in default") && text.contains("write in orders"), "{text}");
    let json = expect_without_secret(&endpoints, &robot, &["-o", "json", "whoami"], 0).await?;
    ensure!(json.contains("\"default\"") && json.contains("\"orders\""), "{json}");
    cluster.finish().await
}
