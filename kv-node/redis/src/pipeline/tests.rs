//! Runs the scripts in `tests/scripts/pipeline`.

use std::collections::VecDeque;
use std::error::Error;

use goldenscript::{Command, Context};

use super::*;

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
                "laneless" => Dependency::of(ShardQueueId { database: 0, shard: None }),
                shard => Dependency::of(ShardQueueId { database: 0, shard: Some(shard.parse()?) }),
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

fn script(name: &str) {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts/order").join(name);
    goldenscript::run(&mut Runner::default(), path).unwrap();
}

#[test]
fn a_command_waits_only_for_those_that_it_could_overtake() {
    script("turns");
}

#[test]
fn a_connection_has_a_bounded_number_of_commands_and_bytes_open() {
    script("limits");
}
