//! Caches the token of a file or a provider, and loads it again when it is old or refused.
//!
//! Invariants:
//! - concurrent callers share one load, which has a timeout;
//! - a failed load leaves the previous token in use;
//! - a load that gives a different token supersedes the previous one.
//!
//! Not here: tokens from a login with a password (credentials); repeating a refused call (authorizer, pipeline).

use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use kv_proto::words::{limit, looks_like_token};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::token::Token;

/// The token is loaded again this long after the last load began.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// A load that takes longer is cancelled.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Far above any token that fits into a request's headers.
const FILE_BYTES_MAX: u64 = 1 << 20;

const BYTE_ORDER_MARK: char = '\u{feff}';

/// Returns the text of a token, or why there is none.
pub(super) type Provider = Box<dyn Fn() -> BoxFuture<'static, Result<String, String>> + Send + Sync>;

/// A token that rotates.
pub(super) struct TokenSource {
    cache: Arc<Cache>,
    last_load: Mutex<Option<Load>>,
}

/// The part of a source that its loads use.
struct Cache {
    /// The source, as messages name it.
    name: String,
    provider: Provider,
    token: Mutex<Option<Arc<Token>>>,
}

/// One call of the provider. It advances while a caller awaits it.
#[derive(Clone)]
struct Load {
    began: Instant,
    result: Shared<BoxFuture<'static, Result<Arc<Token>, String>>>,
}

impl TokenSource {
    pub(super) fn provider(provider: Provider) -> Self {
        Self::new("the token provider".to_owned(), provider)
    }

    pub(super) fn file(path: PathBuf) -> Self {
        let name = if looks_like_token(&path) {
            "the token file (its name looks like a token: pass a path)".to_owned()
        } else {
            format!("the token file {}", path.display())
        };
        let path: Arc<Path> = path.into();
        Self::new(name, Box::new(move || read(Arc::clone(&path)).boxed()))
    }

    fn new(name: String, provider: Provider) -> Self {
        Self { cache: Arc::new(Cache { name, provider, token: Mutex::default() }), last_load: Mutex::default() }
    }

    /// The source, as messages name it.
    pub(super) fn name(&self) -> &str {
        &self.cache.name
    }

    /// The cached token. Waits for a load only while there is none.
    pub(super) async fn token(&self) -> Result<Arc<Token>, String> {
        let cached = self.cache.token.lock().clone();
        match cached {
            Some(token) => Ok(token),
            None => self.load().result.await,
        }
    }

    /// Returns the token, after reloading it if a reload is due.
    pub(super) async fn fresh_token(&self) -> Result<Arc<Token>, String> {
        if self.next_load() <= Instant::now() {
            let loaded = self.load().result.await;
            return loaded.or_else(|cause| self.cache.token.lock().clone().ok_or(cause));
        }
        self.token().await
    }

    /// Loads the token whenever that is due, so that requests never wait for a periodic load.
    pub(super) async fn keep_fresh(&self) -> Infallible {
        loop {
            sleep_until(self.next_load()).await;
            if self.next_load() <= Instant::now() {
                // The cause is reported if the previous token is refused.
                let _ = self.load().result.await;
            }
        }
    }

    /// Looks for a successor of a token that a node has just refused; returns whether there is one.
    pub(super) async fn replace(&self, refused: &Token) -> Result<bool, String> {
        let refused_at = Instant::now();
        while !refused.is_superseded() {
            let Load { began, result } = self.load();
            result.await?;
            // A load that began before the refusal may have missed the new token.
            if began >= refused_at {
                break;
            }
        }
        Ok(refused.is_superseded())
    }

    /// When a load has to begin or be continued.
    fn next_load(&self) -> Instant {
        match &*self.last_load.lock() {
            Some(load) if load.result.peek().is_some() => load.began + RELOAD_INTERVAL,
            Some(unfinished) => unfinished.began,
            None => Instant::now(),
        }
    }

    /// Joins the load in progress, or begins one.
    fn load(&self) -> Load {
        let mut last = self.last_load.lock();
        let in_progress = |load: &&Load| load.result.peek().is_none() && load.began.elapsed() < LOAD_TIMEOUT;
        if let Some(load) = last.as_ref().filter(in_progress) {
            return load.clone();
        }
        let began = Instant::now();
        let result = Arc::clone(&self.cache).load(began + LOAD_TIMEOUT).boxed().shared();
        last.insert(Load { began, result }).clone()
    }
}

impl Cache {
    async fn load(self: Arc<Self>, deadline: Instant) -> Result<Arc<Token>, String> {
        // A panic would otherwise end the task that reads a connection's replies.
        let provided = AssertUnwindSafe(async { (self.provider)().await }).catch_unwind();
        let loaded = match timeout_at(deadline, provided).await {
            Ok(Ok(text)) => text.and_then(|text| parse(&text)),
            Ok(Err(_)) => Err("it panicked".to_owned()),
            Err(_) => Err(format!("no answer within {}", limit(LOAD_TIMEOUT))),
        };
        let new = loaded.map_err(|cause| {
            tracing::warn!(source = %self.name, %cause, "cannot load the token");
            format!("cannot load the token from {}: {cause}", self.name)
        })?;
        let mut cached = self.token.lock();
        if let Some(same) = cached.as_ref().filter(|cached| cached.header == new.header) {
            return Ok(Arc::clone(same));
        }
        if let Some(previous) = cached.replace(Arc::clone(&new)) {
            previous.supersede();
        }
        Ok(new)
    }
}

fn parse(text: &str) -> Result<Arc<Token>, String> {
    match text.trim_matches(|character: char| character.is_whitespace() || character == BYTE_ORDER_MARK) {
        "" => Err("the token is empty".to_owned()),
        token => Token::new(token).map_err(str::to_owned),
    }
}

/// Opens the path each time, so that a renamed file or a changed symbolic link is seen.
async fn read(path: Arc<Path>) -> Result<String, String> {
    let metadata = tokio::fs::metadata(&path).await.map_err(|error| error.to_string())?;
    if !metadata.is_file() {
        return Err("it is not a regular file".to_owned());
    }
    if metadata.len() > FILE_BYTES_MAX {
        return Err(format!("it has more than {FILE_BYTES_MAX} bytes"));
    }
    tokio::fs::read_to_string(&path).await.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const LOAD_TIME: Duration = Duration::from_secs(1);

    /// A provider that gives these answers in turn, each after [`LOAD_TIME`], and the number of its calls.
    fn scripted(answers: &[&'static str]) -> (TokenSource, Arc<AtomicUsize>) {
        let answers = Mutex::new(VecDeque::from(answers.to_vec()));
        let calls = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&calls);
        let source = TokenSource::provider(Box::new(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            let answer = answers.lock().pop_front();
            Box::pin(async move {
                sleep(LOAD_TIME).await;
                match answer {
                    Some("fail") => Err("the issuer is down".to_owned()),
                    Some("panic") => panic!("a bug in the provider"),
                    Some("hang") | None => std::future::pending().await,
                    Some(token) => Ok(token.to_owned()),
                }
            })
        }));
        (source, calls)
    }

    fn shown(loaded: Result<Arc<Token>, String>) -> String {
        loaded.map_or_else(|cause| cause, |token| token.header.to_str().unwrap().to_owned())
    }

    async fn run_for(source: &TokenSource, seconds: u64) {
        let _ = tokio::time::timeout(Duration::from_secs(seconds), source.keep_fresh()).await;
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_callers_share_the_first_load_and_the_load_after_a_refusal() {
        let (source, calls) = scripted(&["a", "b"]);
        let first = join_all((0..50).map(|_| source.token())).await.pop().unwrap().unwrap();
        assert_eq!(calls.load(Ordering::Relaxed), 1);
        let replaced = join_all((0..50).map(|_| source.replace(&first))).await;
        assert!(replaced.iter().all(|replaced| *replaced == Ok(true)));
        assert_eq!(source.replace(&first).await, Ok(true), "a late refusal of the old token needs no load");
        assert_eq!(shown(source.token().await), "Bearer b");
        assert_eq!(calls.load(Ordering::Relaxed), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_token_is_loaded_every_ten_seconds_and_superseded_only_by_a_different_one() {
        let (source, calls) = scripted(&["a", "\u{feff} a\r\n", "b"]);
        let first = source.token().await.unwrap();
        run_for(&source, 8).await;
        assert_eq!(calls.load(Ordering::Relaxed), 1);
        run_for(&source, 10).await;
        assert_eq!((calls.load(Ordering::Relaxed), first.is_superseded()), (2, false));
        run_for(&source, 3).await;
        assert!(first.is_superseded());
        assert_eq!(shown(source.token().await), "Bearer b");
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_token_that_is_loaded_again_has_no_successor() {
        let (source, calls) = scripted(&["a", "a"]);
        let first = source.token().await.unwrap();
        assert_eq!(source.replace(&first).await, Ok(false));
        assert_eq!(calls.load(Ordering::Relaxed), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_does_not_rely_on_a_load_that_began_before_it() {
        let (source, _) = scripted(&["a", "a", "b"]);
        let first = source.token().await.unwrap();
        let _ = tokio::time::timeout(RELOAD_INTERVAL - LOAD_TIME / 2, source.keep_fresh()).await;
        assert_eq!(source.replace(&first).await, Ok(true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_load_is_an_error_at_first_and_later_keeps_the_previous_token() {
        for (answer, cause) in [
            ("fail", "the issuer is down"),
            ("hang", "no answer within"),
            ("panic", "it panicked"),
            (" \n", "the token is empty"),
            ("secret\nsecret", "one line"),
        ] {
            let (source, _) = scripted(&[answer, "a", answer, answer, "b"]);
            let is_clear = |error: String| {
                error.contains("the token provider") && error.contains(cause) && !error.contains("secret")
            };
            assert!(is_clear(shown(source.token().await)), "{answer}");
            let first = source.token().await.unwrap();
            sleep(RELOAD_INTERVAL).await;
            assert_eq!(shown(source.fresh_token().await), "Bearer a");
            assert!(is_clear(source.replace(&first).await.unwrap_err()), "{answer}");
            assert_eq!(source.replace(&first).await, Ok(true));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn requests_do_not_wait_for_a_periodic_load_that_hangs() {
        let (source, calls) = scripted(&["a", "hang", "b"]);
        source.token().await.unwrap();
        run_for(&source, 12).await;
        assert_eq!(calls.load(Ordering::Relaxed), 2);
        assert_eq!(source.token().now_or_never().map(shown).as_deref(), Some("Bearer a"));
        run_for(&source, 10).await;
        assert_eq!(shown(source.token().await), "Bearer b");
    }
}
