//! In-memory settings that a watch keeps up to date. `Client::cached` does this in the background.

use std::collections::BTreeMap;

use anyhow::Result;
use futures::TryStreamExt as _;
use kv_client::{Client, Timestamp, WatchStream};

use crate::text;

const PREFIX: &str = "config:";

struct Settings {
    /// None for a key that was deleted.
    values: BTreeMap<String, (Timestamp, Option<String>)>,
    changes: WatchStream,
}

impl Settings {
    /// Starts the watch before the scan, so that no change is missed.
    async fn load(client: &Client) -> Result<Self> {
        let changes = client.watch().prefix(PREFIX).await?;
        let entries = client.scan().prefix(PREFIX).stream();
        let values = entries.map_ok(|entry| (text(&entry.key), (entry.version, Some(text(&entry.value)))));
        Ok(Self { values: values.try_collect().await?, changes })
    }

    /// Waits for the next change.
    async fn follow(&mut self, client: &Client) -> Result<()> {
        match self.changes.try_next().await {
            Err(error) if error.is_position_collected() => *self = Self::load(client).await?,
            commit => {
                for event in commit?.into_iter().flat_map(|commit| commit.events) {
                    let known = self.values.entry(text(event.key())).or_default();
                    // The scan may already include this change.
                    if event.version() > known.0 {
                        *known = (event.version(), event.value().map(|value| text(value)));
                    }
                }
            }
        }
        Ok(())
    }

    fn show(&self, name: &str) {
        let value = self.values.get(&format!("{PREFIX}{name}")).and_then(|(_, value)| value.as_deref());
        println!("{name} is {}", value.unwrap_or("not set"));
    }
}

pub(crate) async fn run(client: &Client) -> Result<()> {
    client.put("config:timeout", "30").await?;
    let mut settings = Settings::load(client).await?;
    settings.show("timeout");

    client.put("config:timeout", "60").await?;
    settings.follow(client).await?;
    settings.show("timeout");

    client.delete("config:timeout").await?;
    settings.follow(client).await?;
    settings.show("timeout");
    Ok(())
}
