//! Clients at the frontends of two nodes. Key `b` is of shard 1, key `a` of shard 2.

mod connections;
mod retries;
mod read_groups;
mod client_filters;
mod memory;
mod waiting;
mod ordering;
mod messages;
mod failover;
mod slot_maps;
mod tracking;
mod monitoring;
mod statistics;
mod replies;
mod reference;
mod fake;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use kv_memory::{Account, Class};
use kv_resp::Reply;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::time::{sleep, timeout};

use self::fake::World;
use crate::{Frontend, Port};

const DEADLINE: Duration = Duration::from_secs(60);

struct Cluster {
    world: Arc<World>,
    frontends: [Arc<Frontend>; 2],
}

struct Client {
    stream: DuplexStream,
    read: BytesMut,
}

impl Cluster {
    fn new() -> Self {
        let world = Arc::new(World::default());
        Self { frontends: [world.frontend(1), world.frontend(2)], world }
    }

    fn with_memory(bytes: usize) -> Self {
        let cluster = Self::new();
        assert!(cluster.world.memory.set(Account::new(bytes)).is_ok());
        cluster
    }

    fn holds_no_memory(&self) -> bool {
        Class::ALL.into_iter().all(|class| self.world.memory().used(class) == 0)
    }

    fn connect(&self, node: usize, port: Port) -> Client {
        self.connect_to([127, 0, 0, 1], node, port)
    }

    fn connect_to(&self, ip: [u8; 4], node: usize, port: Port) -> Client {
        let ((stream, theirs), address) = (duplex(1 << 16), (ip, 1).into());
        let frontend = Arc::clone(&self.frontends[node - 1]);
        self.world.tasks.spawn(frontend.serve(
            Box::new(theirs),
            (port, (address, address)),
            self.world.initial_caller(),
        ));
        Client { stream, read: BytesMut::new() }
    }

    fn client(&self, node: usize) -> Client {
        self.connect(node, Port::Ordinary)
    }

    async fn user(&self, name: &str) -> Client {
        let mut client = self.client(1);
        client.check(&format!("AUTH {name} secret"), "OK").await;
        client
    }

    async fn until(&self, holds: impl Fn(&fake::State) -> bool) {
        until(async || holds(&self.world.state.lock())).await;
    }
}

async fn until(mut holds: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !holds().await {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(DEADLINE, wait).await.expect("it comes to hold");
}

fn shown(reply: &Reply) -> String {
    match reply {
        Reply::Null | Reply::NullArray => "nil".into(),
        Reply::Status(text) | Reply::Error(text) => text.to_string(),
        Reply::Integer(number) => number.to_string(),
        Reply::Bulk(bytes) => String::from_utf8_lossy(bytes).into(),
        Reply::Text(text) => text.clone(),
        Reply::Array(all) | Reply::Set(all) => format!("[{}]", all.iter().map(shown).collect::<Vec<_>>().join(" ")),
        Reply::Map(all) => {
            format!(
                "{{{}}}",
                all.iter().map(|(name, value)| shown(name) + "=" + &shown(value)).collect::<Vec<_>>().join(" ")
            )
        }
        Reply::Double(_) | Reply::Boolean(_) | Reply::Pairs(_) | Reply::NestedMap(_) => format!("{reply:?}"),
    }
}

impl Client {
    /// Commands are parted by semicolons, words by blanks.
    async fn send(&mut self, commands: &str) {
        let mut bytes = BytesMut::new();
        commands.split("; ").for_each(|one| kv_resp::encode_command(&one.split(' ').collect::<Vec<_>>(), &mut bytes));
        timeout(DEADLINE, self.stream.write_all(&bytes)).await.expect("the frontend reads").expect("it is open");
    }

    async fn next(&mut self) -> String {
        loop {
            if let Some((reply, length)) = kv_resp::decode(&self.read).expect("it is RESP") {
                self.read.advance(length);
                return shown(&reply);
            }
            if timeout(DEADLINE, self.stream.read_buf(&mut self.read)).await.expect("a reply comes").unwrap_or(0) == 0 {
                return "closed".into();
            }
        }
    }

    async fn ask(&mut self, command: &str) -> String {
        self.send(command).await;
        self.next().await
    }

    /// Replies are parted by semicolons; `..` stands for anything.
    async fn expect(&mut self, replies: &str) {
        for expected in replies.split("; ") {
            let (got, pattern) =
                (self.next().await, expected.replace('[', "\\[").replace('*', "\\*").replace("..", "*"));
            assert!(
                kv_proto::glob::Glob::new(pattern.as_bytes()).matches(got.as_bytes()),
                "{got:?} is not {expected:?} of {replies:?}"
            );
        }
    }

    async fn check(&mut self, commands: &str, replies: &str) {
        self.send(commands).await;
        self.expect(replies).await;
    }

    async fn until_info(&mut self, field: &str) {
        until(async || self.ask("INFO clients").await.contains(&format!("{field}\r"))).await;
    }
}
