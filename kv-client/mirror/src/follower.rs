//! Brings a keyspace what changes in the one of another cluster that it follows.
//!
//! All keys are compared first, a range after the other, each as of a moment; what has changed since of the ranges before it comes with it. So a
//! first copy goes on where it was cut short, and the source has to remember changes for no longer than a range takes.
//!
//! Invariants: of several processes one at a time writes; the keyspace shows a moment that the source had, or its state says that it does not.
//!
//! Not here: which keyspaces follow (pair), and the end of that (switch).

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join;
use kv_client::{Keyspace, Timestamp};
use tokio::time::Instant;

use crate::chain::Chain;
use crate::compare::{Compared, Comparison, Side};
use crate::error::{Doing as _, MirrorError, Result};
use crate::feed::{Feed, Place, Window};
use crate::pieces::{Write, loose, pieces};
use crate::state::{Phase, State};

/// Ranges are compared for so long before what changed meanwhile is taken in, which the source has to remember until then.
const ROUND: Duration = Duration::from_secs(10);

/// How long the source keeps a moment that ranges are compared with: also the last of a round is read in time.
const KEPT: Duration = Duration::from_secs(60);

/// Changes that are held until they are whole: a copy that shows no moment is worth little when it has to take over.
const ROOM: usize = 256 << 20;

/// A keyspace that follows another one.
#[derive(Clone, Debug)]
pub struct Follower {
    source: Keyspace,
    source_id: u32,
    target: Keyspace,
    /// The number of the target's link.
    link: u64,
    /// The target is written by others as well.
    merges: bool,
    owner: u64,
}

/// What there is to tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum News {
    /// Another process brings the changes; this one goes on if that does not.
    Waits,
    /// What the keyspace shows, and the moment that it has come to.
    Shows(Phase, Timestamp),
}

/// Changes as they come, and the one who writes them.
pub(crate) struct Bringing<'a> {
    follower: &'a Follower,
    source: Side,
    target: Side,
    feed: Feed,
    pub(crate) chain: Chain,
}

impl Follower {
    /// Of a keyspace with this id in its own cluster, and of the one that follows it, with the number of its link.
    #[must_use]
    pub fn new((source, source_id): (Keyspace, u32), (target, link): (&Keyspace, u64), merges: bool) -> Self {
        Self { source, source_id, target: target.following(link), link, merges, owner: rand::random() }
    }

    /// The keyspace's name, in both clusters.
    #[must_use]
    pub fn name(&self) -> &str {
        self.source.name()
    }

    /// The id of the one that it follows.
    pub(crate) fn source_id(&self) -> u32 {
        self.source_id
    }

    /// The number of the link that it writes under.
    #[must_use]
    pub fn link(&self) -> u64 {
        self.link
    }

    /// Brings changes for ever, at moments so far apart; tells how far it is.
    ///
    /// # Errors
    /// If a cluster fails. Called again it goes on where it was.
    pub async fn follow(&self, interval: Duration, told: impl Fn(News)) -> Result<()> {
        loop {
            let chain = Chain::await_turn(&self.target, self.owner, || told(News::Waits)).await?;
            match self.bring(chain, interval, &told).await {
                Err(MirrorError::Overtaken(_)) => {}
                ended => return ended,
            }
        }
    }

    /// Lets another process go on at once, after [`Follower::follow`] was dropped.
    ///
    /// # Errors
    /// If the cluster fails; then the other one goes on once this one has been silent for long enough.
    pub async fn resign(&self) -> Result<()> {
        Chain::resign(&self.target, self.owner).await
    }

    async fn bring(&self, chain: Option<Chain>, interval: Duration, told: &impl Fn(News)) -> Result<()> {
        let mut bringing = self.begin(chain, interval).await?;
        loop {
            let brought = if bringing.chain.state.compared.is_some() {
                bringing.compare_some().await
            } else {
                bringing.next().await
            };
            match brought {
                Err(error) if error.is_gap() => {
                    let state = self.begun_anew(&bringing.chain.state).await?;
                    bringing.chain.write(Vec::new(), state).await?;
                    bringing = self.begin(Some(bringing.chain), interval).await?;
                }
                brought => brought?,
            }
            let state = &bringing.chain.state;
            told(News::Shows(state.phase(), state.place.reached));
        }
    }

    /// Takes over from whoever brings changes now. Its link has just replaced the one of this number, under which the copy was brought so far.
    pub(crate) async fn take_over(&self, replaced: u64) -> Result<Bringing<'_>> {
        let mut chain = Chain::take(&self.target, self.owner).await?;
        if let Some(chain) = chain.as_mut().filter(|chain| chain.state.link == replaced) {
            chain.state.link = self.link;
            chain.beat().await?;
        }
        self.begin(chain, Duration::ZERO).await
    }

    /// Goes on where the keyspace is, or compares all keys if the source does not know what changed since.
    async fn begin(&self, chain: Option<Chain>, interval: Duration) -> Result<Bringing<'_>> {
        let source = Side::of(&self.source).await?;
        let target = Side::of(&self.target).await?;
        let mut chain = match chain {
            Some(chain) => chain,
            None => Chain::begin(&self.target, self.begun_anew(&State::default()).await?).await?,
        };
        if !self.is_of(&chain.state) {
            let state = self.begun_anew(&chain.state).await?;
            chain.write(Vec::new(), state).await?;
        }
        loop {
            let opened = Feed::open(self.source.clone(), chain.state.place.clone(), interval).await;
            match opened.doing(|| self.reading()) {
                Ok(feed) => return Ok(Bringing { follower: self, source, target, feed: feed.with_room(ROOM), chain }),
                Err(error) if error.is_gap() => {
                    let state = self.begun_anew(&chain.state).await?;
                    chain.write(Vec::new(), state).await?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Whether a state tells of this copy, and of nobody else's writes.
    fn is_of(&self, state: &State) -> bool {
        (state.source, state.link) == (self.source_id, self.link)
    }

    async fn begun_anew(&self, before: &State) -> Result<State> {
        let place = Place::now(&self.source).await.doing(|| self.reading())?;
        // That of another copy says nothing of this one.
        let whole = if self.is_of(before) { before.whole } else { Timestamp(0) };
        let source = self.source_id;
        let link = self.link;
        let owner = self.owner;
        Ok(State { source, link, owner, place, compared: Some(Bytes::new()), is_torn: false, whole })
    }

    fn reading(&self) -> String {
        format!("read what changes in keyspace {} of the source", self.source.name())
    }
}

impl Bringing<'_> {
    /// The keyspace's name.
    pub(crate) fn name(&self) -> &str {
        self.follower.name()
    }

    /// Brings what the next moment has; nothing may have changed.
    async fn next(&mut self) -> Result<()> {
        let window = self.chain.beating(self.feed.next()).await?;
        self.take_in(window.doing(|| self.follower.reading())?).await
    }

    /// Brings all that was committed until now, as far as it comes at once.
    pub(crate) async fn come_to_now(&mut self) -> Result<()> {
        let window = self.chain.beating(self.feed.now(Duration::from_millis(1))).await?;
        self.take_in(window.doing(|| self.follower.reading())?).await
    }

    /// Compares some ranges, and brings those before them to the same moment.
    async fn compare_some(&mut self) -> Result<()> {
        let window = self.chain.beating(self.feed.now(KEPT)).await?.doing(|| self.follower.reading())?;
        let is_whole = window.is_whole;
        let at = window.place.reached;
        self.take_in(window).await?;
        let Some(after) = self.chain.state.compared.clone().filter(|_| is_whole) else { return Ok(()) };
        let source = &self.source;
        let target = &self.target;
        let chain = &mut self.chain;
        let mut comparison = Comparison::new((source, at), target, &after, self.follower.merges);
        let mut compared = Some(comparison.next().await?);
        let until = Instant::now() + ROUND;
        while let Some(Compared { writes, up_to }) = compared.take() {
            // The next range is read while this one is written.
            let goes_on = up_to.is_some() && Instant::now() < until;
            let next = async { if goes_on { comparison.next().await.map(Some) } else { Ok(None) } };
            compared = try_join(next, write_range(chain, target, (writes, up_to))).await?.0;
        }
        Ok(())
    }

    /// Writes changes of the keys that were compared already: others are read later.
    async fn take_in(&mut self, Window { changes, place, is_whole }: Window) -> Result<()> {
        let compared = self.chain.state.compared.clone();
        let end = compared.map(|last| if last.is_empty() { Bytes::new() } else { self.target.place(&last) });
        let is_here = |write: &Write| end.as_ref().is_none_or(|end| self.target.place(&write.key) <= *end);
        let now = Instant::now();
        let written = changes.into_iter().filter_map(|change| Write::of(change, now));
        let written: Vec<_> = written.filter(|(_, write)| is_here(write)).collect();
        let shard_of = |key: &[u8]| self.target.shard_of(key);
        let state = &self.chain.state;
        let was_torn = state.is_torn;
        let room = state.room().min(State { place: place.clone(), ..state.clone() }.room());
        let mut pieces = if is_whole {
            pieces(written, room, shard_of)
        } else {
            loose(written.into_iter().map(|(_, write)| write), room, shard_of)
        };
        let last = pieces.pop().unwrap_or_default();
        self.chain.write_all(pieces, |state, piece| state.nearer(piece.reached, was_torn)).await?;
        let state = &self.chain.state;
        let state = if is_whole { state.at(place) } else { State { place, is_torn: true, ..state.clone() } };
        self.chain.write(last.writes, state).await
    }
}

/// Writes what makes a range equal, and that it is.
async fn write_range(chain: &mut Chain, target: &Side, (writes, up_to): (Vec<Write>, Option<Bytes>)) -> Result<()> {
    let mut pieces = loose(writes, chain.state.room(), |key| target.shard_of(key));
    let last = pieces.pop().unwrap_or_default();
    chain.write_all(pieces, |state, _| state.clone()).await?;
    let state = State { compared: up_to, ..chain.state.clone() };
    let state = state.at(state.place.clone());
    chain.write(last.writes, state).await
}
