//! `kvctl shard top`: lists the busiest shards with their hot keys and advice.
//!
//! Not here: load per node and the balancer's plan (`balance`).

use kv_proto::pb::admin::v1::{KeyLoad, ListLoadsRequest, ShardLoad};
use kv_view::human;
use kv_view::loads::ShardLoadView;
use serde_json::json;

use crate::context::Context;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text, toned};
use crate::io::style::Tone;
use crate::io::values::{self, Encoding};

/// Arguments of `shard top`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct TopArgs {
    /// Only this keyspace
    #[arg(value_name = "KEYSPACE")]
    of: Option<String>,
    /// Maximum number of shards to show
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
}

impl Context {
    /// Runs `shard top`.
    pub(crate) async fn busiest_shards(&self, args: &TopArgs) -> Result<Exit, Failure> {
        let request = ListLoadsRequest { keyspace: args.of.clone().unwrap_or_default(), limit: args.limit };
        let listed = self.admin().list_loads(request).await.map_err(|error| error.read("list shard loads"))?;
        let json = json!({ "shards": listed.shards.iter().map(ShardLoadView::of).collect::<Vec<_>>() });
        self.output.show(json, |style| {
            if listed.shards.is_empty() {
                return "no recent reads or writes".to_owned();
            }
            table(&listed.shards, self.global.key_encoding).render(style)
        })?;
        Ok(Exit::Ok)
    }
}

fn table(shards: &[ShardLoad], encoding: Encoding) -> Grid {
    let mut grid = Grid::new(&[
        ">SHARD",
        "KEYSPACE",
        ">READS/S",
        ">WRITES/S",
        ">BYTES/S",
        ">CORES",
        ">SIZE",
        ">LEADER",
        "_BUSIEST KEYS=-",
        "_ADVICE=-",
    ]);
    for shard in shards {
        let load = shard.load.unwrap_or_default();
        let leader = if shard.leader_node_id == 0 { human::NOTHING.into() } else { shard.leader_node_id.into() };
        grid.row(vec![
            shard.shard_id.into(),
            values::show(shard.keyspace.as_bytes()).into(),
            human::rate(load.reads).into(),
            human::rate(load.writes).into(),
            human::size(human::whole(load.bytes)).into(),
            format!("{:.2}", load.cores).into(),
            human::size_on_disk(shard.data_bytes).into(),
            leader,
            busiest(&shard.keys, encoding).into(),
            advice(shard),
        ]);
    }
    grid
}

/// Formats hot keys with their share of the load, as in `user:1 71 %, user:2 4 %`.
fn busiest(keys: &[KeyLoad], encoding: Encoding) -> String {
    let key = |key: &KeyLoad| format!("{} {}", encoding.show(&key.key), human::percent(key.share));
    if keys.is_empty() { human::NOTHING.to_owned() } else { keys.iter().map(key).collect::<Vec<_>>().join(", ") }
}

fn advice(shard: &ShardLoad) -> Text {
    if shard.advice.is_empty() { human::NOTHING.into() } else { toned(&shard.advice, Tone::Warn) }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::ReplicaLoad;

    use super::*;
    use crate::io::style::Style;

    fn shards() -> [ShardLoad; 2] {
        let load = ReplicaLoad { writes: 1204.4, reads: 41_210.0, bytes: 9.5e6, cores: 1.312, cores_long: 1.2 };
        let key = |key: &'static str, share| KeyLoad { key: key.into(), share };
        let busy = ShardLoad {
            shard_id: 12,
            keyspace: "orders".into(),
            leader_node_id: 3,
            load: Some(load),
            data_bytes: 3 << 29,
            keys: vec![key("user:1", 0.713), key("user:2", 0.04)],
            advice: "one key takes 71 % of shard 12; read it with bounded staleness or spread it over several keys"
                .into(),
        };
        let quiet = ShardLoad {
            shard_id: 4,
            keyspace: "default".into(),
            leader_node_id: 1,
            load: Some(ReplicaLoad { writes: 0.25, ..ReplicaLoad::default() }),
            ..ShardLoad::default()
        };
        [busy, quiet]
    }

    #[test]
    fn a_busy_shard_is_shown_with_its_keys_and_advice() {
        let expected = "\
SHARD  KEYSPACE  READS/S  WRITES/S  BYTES/S  CORES     SIZE  LEADER
   12  orders     41,210     1,204  9.1 MiB   1.31  1.5 GiB       3
    busiest keys: user:1 71 %, user:2 4 %
    advice: one key takes 71 % of shard 12; read it with bounded staleness or
    spread it over several keys
    4  default         0       0.2      0 B   0.00  < 1 MiB       1";
        let text = table(&shards(), Encoding::Utf8).render(Style { width: Some(80), colour: false });
        assert_eq!(text, expected);
        let piped = table(&shards(), Encoding::Hex).render(Style::default());
        assert!(piped.lines().count() == 3 && piped.contains("757365723a31 71 %"), "{piped}");
    }

    #[test]
    fn json_names_each_key_without_loss() {
        let mut shard = shards()[0].clone();
        shard.keys[1].key = vec![255].into();
        let json = serde_json::json!(ShardLoadView::of(&shard));
        assert_eq!((&json["keys"][0]["key"], &json["keys"][1]["key_base64"]), (&json!("user:1"), &json!("/w==")));
    }
}
