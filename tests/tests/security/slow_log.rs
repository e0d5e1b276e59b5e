//! Redis's SLOWLOG shows keys and values only to users that may read them.

use anyhow::{Result, ensure};
use kv_proto::pb::access::v1::CreateKeyRequest;
use kv_tests::clients::kvctl::{expect, recreate_keyspace};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::ports::free_port;
use kv_tier::HANG_TIMEOUT;

/// The id, the time, the duration, the words, and the client's address and name.
type Entry = (u64, u64, u64, Vec<String>, String, String);

fn logged_set(connection: &mut redis::Connection) -> Result<String> {
    let entries: Vec<Entry> = redis::cmd("SLOWLOG").arg("GET").query(connection)?;
    Ok(entries.into_iter().map(|entry| entry.3.join(" ")).find(|words| words.starts_with("SET")).unwrap_or_default())
}

#[tokio::test]
async fn the_slow_log_shows_arguments_only_to_readers_of_their_keyspace() -> Result<()> {
    const HIDDEN: &str = "SET ... (2 more arguments)";
    let address = format!("127.0.0.1:{}", free_port()?);
    let settings = Settings::default().secure().nodes(1).shards(1).line(format!("redis_listen = {address:?}"));
    let cluster = Cluster::start(settings.line("slow_request = \"1us\"")).await?;
    let endpoints = cluster.endpoints();
    let run = async |command: &str| expect(&endpoints, &command.split(' ').collect::<Vec<_>>(), 0).await;
    let admin = cluster.client().await?.admin().latest();
    let connect = async |name: &str, grants: &str| {
        run(&format!("role create {name} --grant observe{grants}")).await?;
        run(&format!("user create {name} --role {name} --no-password")).await?;
        let key = admin.create_key(CreateKeyRequest { user: name.into(), ..Default::default() }).await?.key;
        let mut connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
        connection.set_read_timeout(Some(HANG_TIMEOUT))?;
        redis::cmd("AUTH").arg(key).exec(&mut connection)?;
        anyhow::Ok(connection)
    };
    run("keyspace create redis0").await?;
    let mut owner = connect("shop", " --grant read,write:redis0").await?;
    redis::cmd("SET").arg("session:ann").arg("confidential").exec(&mut owner)?;
    ensure!(logged_set(&mut owner)? == "SET session:ann confidential");
    for (name, grants) in [("exporter", ""), ("neighbour", " --grant read:redis0:other:")] {
        let shown = logged_set(&mut connect(name, grants).await?)?;
        ensure!(shown == HIDDEN, "{name} sees {shown:?}");
    }

    recreate_keyspace(&endpoints, "redis0").await?;
    let shown = logged_set(&mut connect("successor", " --grant read:redis0").await?)?;
    ensure!(shown == HIDDEN, "the next owner of the database sees {shown:?}");
    cluster.finish().await
}
