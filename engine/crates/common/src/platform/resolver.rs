//! Resolves the names of other nodes, so that a slow or failing name server does not keep nodes apart.
//!
//! Only the first use of a name waits for a lookup. Later ones get the last good answer at once, and refresh it in the
//! background (compare RFC 8767). An outdated answer is harmless: the handshake rejects any other node at that address,
//! and every caller retries.
//!
//! A lookup runs on a thread of its own. It therefore survives a caller that times out, whose next attempt finds the
//! answer, and it does not delay the shutdown of a runtime.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

/// Minimum time between the end of a lookup and the next one for the same name. Nodes reconnect far more often.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// A lookup that takes this long is logged.
const SLOW_LOOKUP: Duration = Duration::from_millis(500);
/// Maximum number of names that are remembered, which also limits the threads.
const NAMES_MAX: usize = 1024;

static SYSTEM: LazyLock<Resolver> = LazyLock::new(|| Resolver::new(|name| Ok(name.to_socket_addrs()?.collect())));

/// Returns the addresses of `host:port`. Fails if no lookup of that name has succeeded yet.
pub(super) async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    match address.parse() {
        Ok(literal) => Ok(vec![literal]),
        Err(_) => SYSTEM.resolve(address).await,
    }
}

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

struct Resolver {
    lookup: Arc<Lookup>,
    names: Mutex<HashMap<String, watch::Sender<Name>>>,
}

/// What is known about one name.
#[derive(Default)]
struct Name {
    /// The last good answer, or the last error if there never was one. `None` until the first lookup ends.
    answer: Option<Result<Vec<SocketAddr>, String>>,
    /// When the last lookup ended. `None` while one is running.
    ended: Option<Instant>,
    /// The last lookup was slow or failed. Only the first of a series is logged.
    has_problem: bool,
}

impl Resolver {
    fn new(lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Resolver { lookup: Arc::new(lookup), names: Mutex::default() }
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let mut name = self.refresh(address)?;
        let name = name.wait_for(|name| name.answer.is_some()).await.map_err(io::Error::other)?;
        let answer = name.answer.clone().expect("the wait has checked it");
        answer.map_err(|reason| io::Error::new(io::ErrorKind::NotFound, reason))
    }

    /// Starts a lookup unless one is running or has just ended, and subscribes to the name.
    fn refresh(&self, address: &str) -> io::Result<watch::Receiver<Name>> {
        let mut names = self.names.lock();
        let is_due = |name: &Name| name.ended.is_some_and(|ended| ended.elapsed() >= REFRESH_INTERVAL);
        match names.get(address) {
            Some(name) if !is_due(&name.borrow()) => return Ok(name.subscribe()),
            None if names.len() >= NAMES_MAX => {
                let idle = names.iter().filter_map(|(address, name)| Some((name.borrow().ended?, address)));
                let (_, oldest) = idle.min().ok_or_else(|| io::Error::other("too many name lookups are pending"))?;
                let oldest = oldest.clone();
                names.remove(&oldest);
            }
            _ => {}
        }

        let name = names.entry(address.to_owned()).or_default().clone();
        name.send_modify(|name| name.ended = None);
        let lookup = Arc::clone(&self.lookup);
        let looked_up = name.clone();
        let owned = address.to_owned();
        let spawned = std::thread::Builder::new().name("walrus-lookup".into()).spawn(move || {
            let began = Instant::now();
            let answer = lookup(&owned);
            looked_up.send_modify(|name| name.record(&owned, answer, began.elapsed()));
        });
        if let Err(error) = spawned {
            name.send_modify(|name| name.record(address, Err(error), Duration::ZERO));
        }
        Ok(name.subscribe())
    }
}

impl Name {
    fn record(&mut self, address: &str, answer: io::Result<Vec<SocketAddr>>, took: Duration) {
        let has_problem = answer.is_err() || took >= SLOW_LOOKUP;
        let has_answer = matches!(self.answer, Some(Ok(_)));
        if has_problem && !self.has_problem {
            let took_ms = took.as_millis();
            match &answer {
                Ok(_) => tracing::warn!(address, took_ms, "the lookup of a node's name is slow; check the name server"),
                Err(error) => {
                    tracing::warn!(address, took_ms, %error, uses_last_answer = has_answer, "failed to look up a node");
                }
            }
        }
        if answer.is_ok() || !has_answer {
            self.answer = Some(answer.map_err(|error| error.to_string()));
        }
        self.has_problem = has_problem;
        self.ended = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    type Answer = io::Result<Vec<SocketAddr>>;

    fn at(port: u16) -> Vec<SocketAddr> {
        vec![([127, 0, 0, 1], port).into()]
    }

    /// Returns a resolver each of whose lookups waits for the next answer that the test sends.
    fn scripted() -> (Resolver, mpsc::Sender<Answer>) {
        let (sender, answers) = mpsc::channel();
        let answers = Mutex::new(answers);
        (Resolver::new(move |_| answers.lock().recv().map_err(io::Error::other)?), sender)
    }

    /// Waits for the running lookup, and makes the next one due.
    async fn finish_lookup(resolver: &Resolver, address: &str) {
        let name = resolver.names.lock()[address].clone();
        name.subscribe().wait_for(|name| name.ended.is_some()).await.expect("the sender exists");
        name.send_modify(|name| name.ended = Instant::now().checked_sub(REFRESH_INTERVAL));
    }

    #[tokio::test]
    async fn a_lookup_outlives_the_caller_that_started_it() {
        let (resolver, answers) = scripted();
        tokio::time::timeout(Duration::ZERO, resolver.resolve("a:1")).await.expect_err("there is no answer yet");
        answers.send(Ok(at(1))).expect("the resolver exists");
        assert_eq!(resolver.resolve("a:1").await.expect("the first lookup answers"), at(1));
    }

    #[tokio::test]
    async fn the_last_good_answer_is_used_while_lookups_hang_or_fail() {
        let (resolver, answers) = scripted();
        answers.send(Err(io::Error::other("no such name"))).expect("the resolver exists");
        assert_eq!(resolver.resolve("a:1").await.expect_err("was never found").to_string(), "no such name");
        let mut seen = Vec::new();
        for answer in [Ok(at(1)), Err(io::Error::other("no name server")), Ok(at(2)), Ok(at(2))] {
            finish_lookup(&resolver, "a:1").await;
            seen.push(resolver.resolve("a:1").await.ok());
            answers.send(answer).expect("the resolver exists");
        }
        assert_eq!(seen, [None, Some(at(1)), Some(at(1)), Some(at(2))]);
    }

    #[tokio::test]
    async fn the_name_with_the_oldest_lookup_makes_room() {
        let resolver = Resolver::new(|_| Ok(at(1)));
        for port in 0..=NAMES_MAX {
            resolver.resolve(&format!("a:{port}")).await.expect("is found");
        }
        let names = resolver.names.lock();
        assert_eq!((names.len(), names.contains_key("a:0")), (NAMES_MAX, false));
    }
}
