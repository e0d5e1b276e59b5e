//! A leaderboard: scores with a secondary index that sorts the highest score first.

use anyhow::Result;
use futures::TryStreamExt as _;
use kv_client::{Client, Entry, Transaction};

use crate::{number, text};

const POINTS_MAX: u64 = 9_999_999_999;

fn rank(player: &str, points: u64) -> String {
    format!("{{board}}:rank:{:010}:{player}", POINTS_MAX.saturating_sub(points))
}

async fn add(client: &Client, player: &'static str, more: u64) -> Result<()> {
    let add = client.transaction(move |board: Transaction| async move {
        let score = format!("{{board}}:score:{player}");
        let before = number(board.get(&score).await?)?;
        let points = before + more;
        board.delete(rank(player, before));
        board.put(rank(player, points), points.to_string());
        board.put(score, points.to_string());
        Ok(())
    });
    add.await
}

pub(crate) async fn run(client: &Client) -> Result<()> {
    for (player, points) in [("ada", 30), ("bob", 50), ("cy", 20), ("dee", 10), ("ada", 40)] {
        add(client, player, points).await?;
    }
    let best: Vec<Entry> = client.scan().prefix("{board}:rank:").limit(3).stream().try_collect().await?;
    for (place, entry) in (1..).zip(best) {
        let key = text(&entry.key);
        println!("{place}. {} {}", key.splitn(4, ':').last().unwrap_or_default(), text(&entry.value));
    }
    let all: Vec<Entry> = client.scan().prefix("{board}:").keys_only().stream().try_collect().await?;
    all.into_iter().fold(client.batch(), |batch, entry| batch.delete(entry.key)).await?;
    Ok(())
}
