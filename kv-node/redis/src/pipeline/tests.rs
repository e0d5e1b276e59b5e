//! Runs the scripts in `tests/scripts/pipeline`.

use std::collections::VecDeque;
use std::error::Error;

use goldenscript::{Command, Context};

use kv_proto::ids::ShardId;

use super::*;
use crate::node::QueueShard;

/// `send TURN.. [bytes=N] [times=N]`, where a turn is `free`, `message`, `alone`, `laneless` or a shard; `answer [N]`.
#[derive(Default)]
struct Runner {
    pipeline: Pipeline,
    open: VecDeque<(Dependency, usize)>,
    waiting: VecDeque<(String, Dependency, usize)>,
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let (bytes, times) =
            (args.take_key("bytes").unwrap_or("1").parse()?, args.take_key("times").unwrap_or("1").parse()?);
        if command.name == "answer" {
            self.open
                .drain(..args.next_pos().unwrap_or("1").parse::<usize>()?)
                .for_each(|(dependency, bytes)| self.pipeline.end(dependency, bytes));
        }
        while let Some(name) = args.next_pos() {
            let dependency = match name {
                "free" => Dependency::Free,
                "message" => Dependency::Message,
                "alone" => Dependency::Alone,
                "laneless" => Dependency::of(ShardQueueId::new(0, QueueShard::Unqueued)),
                shard => Dependency::of(ShardQueueId::new(0, QueueShard::Shard(ShardId(shard.parse()?)))),
            };
            self.waiting.extend(std::iter::repeat_n((name.to_owned(), dependency, bytes), times));
        }
        while let Some((_, dependency, bytes)) =
            self.waiting.pop_front_if(|(_, dependency, bytes)| self.pipeline.allows(*dependency, *bytes))
        {
            self.pipeline.begin(dependency, bytes);
            self.open.push_back((dependency, bytes));
        }
        let waiting: Vec<_> = self.waiting.iter().map(|(name, ..)| name.as_str()).collect();
        Ok(format!("open={} waiting=[{}]", self.open.len(), waiting.join(" ")))
    }
}

#[test]
fn a_read_follows_the_writes_of_its_connection_and_a_write_waits_for_its_reads() {
    let shard = ShardQueueId::new(0, QueueShard::Shard(ShardId(1)));
    let mut pipeline = Pipeline::default();
    let [write, read] = [false, true].map(|only_reads| pipeline.dependency(shard, only_reads));
    for _ in 0..SWITCHES_MAX {
        pipeline.begin(read, 1);
        assert!(pipeline.allows(read, 1) && !pipeline.allows(write, 1));
        assert_eq!(pipeline.dependency(pipeline.queue_id().unwrap(), false), write);
        pipeline.end(read, 1);
        pipeline.begin(write, 1);
        assert_eq!(pipeline.dependency(shard, true), write);
        pipeline.end(write, 1);
    }
    assert!(!pipeline.is_scattered());
}

fn script(name: &str) {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts/order").join(name);
    goldenscript::run(&mut Runner::default(), path).unwrap();
}

#[test]
fn a_command_waits_only_for_earlier_commands_that_it_could_overtake() {
    script("turns");
}

#[test]
fn a_connection_has_a_bounded_number_of_commands_and_bytes_in_flight() {
    script("limits");
}
