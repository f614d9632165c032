//! What the clients do in each row, whatever the product.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Consistency, KeyClient, KeyWorkload, LockRecipe, PREFIX, PREFIX_KEYS, WATCHED_KEY, Watched};
use crate::figure::kv::KEYS;
use crate::figure::register::{MANY, salt};
use crate::load::{self, GRACE, LoadClient, Samples};

/// The value of every key of [`PREFIX`] that has not changed. The readers read the first of those keys.
const FILLED: &str = "a value of the usual size, 40 bytes long";
/// The changes go to the keys of [`PREFIX`] from this number on, and the readers read those before it.
const CHANGED_FROM: usize = PREFIX_KEYS - 40;
const LOCK: &str = "bench/lock";
const CONTENDERS: usize = 32;
/// Number of writes after which a stale read is tried.
const OWN_WRITES: u32 = 50;
/// The shortest pause in which the watchers renew their requests.
const RENEWAL_MIN: Duration = Duration::from_millis(2);

struct Writer<C> {
    client: C,
    number: usize,
    salt: u64,
}

struct Reader<C> {
    client: C,
    number: usize,
}

struct LockContender<C> {
    client: C,
    recipe: LockRecipe,
    /// Whether any contender holds the lock.
    is_held: Arc<AtomicBool>,
}

/// Writes the keys that are read and watched.
pub(super) async fn fill<C: KeyClient>(address: SocketAddr) -> Result<()> {
    let mut writers = JoinSet::new();
    for (first, mut client) in connect::<C>(address, MANY).await?.into_iter().enumerate() {
        writers.spawn(async move {
            for number in (first..PREFIX_KEYS).step_by(MANY) {
                client.put(&prefix_key(number), FILLED).await?;
            }
            client.put(WATCHED_KEY, FILLED).await
        });
    }
    timeout(GRACE, writers.join_all()).await.context("timed out writing the keys")?.into_iter().collect()
}

/// Measures one round at the member with this address.
pub(super) async fn run<C: KeyClient>(workload: KeyWorkload, address: SocketAddr, duration: Duration) -> Result<f64> {
    let measured = async {
        match workload {
            KeyWorkload::Write { clients } => write::<C>(connect(address, clients).await?, duration).await,
            KeyWorkload::Read => {
                let clients = connect::<C>(address, MANY).await?.into_iter().enumerate();
                load::rate(clients.map(|(number, client)| Reader { client, number }).collect(), duration).await
            }
            KeyWorkload::ReadOwnWrites => read_own_writes(C::connect(address).await?).await,
            KeyWorkload::Lock(recipe) => contend::<C>(connect(address, CONTENDERS).await?, recipe, duration).await,
            KeyWorkload::Watch { clients, subject } => watch::<C>(address, clients, subject, duration).await,
        }
    };
    timeout(duration + 3 * GRACE, measured).await.context("the round timed out")?
}

async fn connect<C: KeyClient>(address: SocketAddr, count: usize) -> Result<Vec<C>> {
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(C::connect(address).await?);
    }
    Ok(clients)
}

async fn write<C: KeyClient>(clients: Vec<C>, duration: Duration) -> Result<f64> {
    let salt = salt()?;
    let writers = clients.into_iter().enumerate().map(|(number, client)| Writer { client, number, salt });
    load::rate(writers.collect(), duration).await
}

/// Returns the share of stale reads, in percent, that return what was just written at the same member.
async fn read_own_writes(mut client: impl KeyClient) -> Result<f64> {
    let salt = salt()?;
    let mut seen = 0;
    for revision in 0..OWN_WRITES {
        let value = value(salt, revision.into());
        client.put(WATCHED_KEY, &value).await?;
        seen += u32::from(client.has(WATCHED_KEY, &value, Consistency::Stale).await?);
    }
    Ok(100.0 * f64::from(seen) / f64::from(OWN_WRITES))
}

async fn contend<C: KeyClient>(clients: Vec<C>, recipe: LockRecipe, duration: Duration) -> Result<f64> {
    let is_held = Arc::new(AtomicBool::new(false));
    let mut contenders = Vec::new();
    for mut client in clients {
        client.open_session().await?;
        contenders.push(LockContender { client, recipe, is_held: is_held.clone() });
    }
    load::rate(contenders, duration).await
}

/// Returns the median time from sending a write until the last watcher has its value, in milliseconds.
async fn watch<C: KeyClient>(address: SocketAddr, clients: usize, subject: Watched, duration: Duration) -> Result<f64> {
    let salt = salt()?;
    let (arrived, mut arrivals) = mpsc::channel(clients);
    let mut watchers = JoinSet::new();
    for mut client in connect::<C>(address, clients).await? {
        client.watch(subject).await?;
        let arrived = arrived.clone();
        watchers.spawn(async move {
            for revision in 0.. {
                let arrival = client.wait_for(&value(salt, revision)).await.map(|()| Instant::now());
                if arrived.send(arrival).await.is_err() {
                    return;
                }
            }
        });
    }

    let mut writer = C::connect(address).await?;
    let mut samples = Samples::during(duration);
    let mut revision = 0;
    while samples.needs_more() {
        let key = match subject {
            Watched::Key => WATCHED_KEY.to_owned(),
            Watched::Prefix | Watched::PrefixChanges | Watched::PrefixFeed => {
                prefix_key(CHANGED_FROM + revision % (PREFIX_KEYS - CHANGED_FROM))
            }
        };
        let sent = Instant::now();
        writer.put(&key, &value(salt, revision as u64)).await?;
        let mut last = sent;
        for _ in 0..clients {
            last = last.max(arrivals.recv().await.context("the watchers have ended")??);
        }
        samples.add(last - sent);
        revision += 1;
        // A server takes about as long to accept the next blocking queries as it took to answer these.
        sleep(RENEWAL_MIN.max(last - sent)).await;
    }
    watchers.shutdown().await;
    Ok(samples.median_ms())
}

impl<C: KeyClient> LoadClient for Writer<C> {
    async fn call(&mut self, iteration: u64) -> Result<()> {
        let key = format!("bench/{}/{}", self.number, iteration % KEYS);
        self.client.put(&key, &value(self.salt, iteration)).await
    }
}

impl<C: KeyClient> LoadClient for Reader<C> {
    /// Each reader has its own keys, so that no two requests can share a response.
    async fn call(&mut self, iteration: u64) -> Result<()> {
        let key = prefix_key((self.number + iteration as usize * MANY) % CHANGED_FROM);
        ensure!(self.client.has(&key, FILLED, Consistency::Linearizable).await?, "{key} has a wrong value");
        Ok(())
    }
}

impl<C: KeyClient> LoadClient for LockContender<C> {
    async fn call(&mut self, _: u64) -> Result<()> {
        self.client.lock(LOCK, self.recipe).await?;
        ensure!(!self.is_held.swap(true, Ordering::SeqCst), "two contenders hold the lock");
        tokio::task::yield_now().await;
        self.is_held.store(false, Ordering::SeqCst);
        self.client.unlock(LOCK).await
    }
}

fn prefix_key(number: usize) -> String {
    format!("{PREFIX}{number:04}")
}

/// Returns a value that no earlier write had.
fn value(salt: u64, revision: u64) -> String {
    format!("revision {revision:010} since {salt:014}")
}
