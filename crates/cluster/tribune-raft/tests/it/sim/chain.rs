//! A check-and-set workload: each client reads a key's value, appends its own link, and writes it back only if the key
//! is unchanged.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tribune_core::{
    Authority, Command, CommandOutcome, Index, KvChange, KvKey, KvPut, KvPutMode, KvValue, ReadConsistency, State,
    Topic,
};
use tribune_raft::{Error, Replica};

use crate::sim::oracle::Violation;
use crate::sim::simulation::Simulation;

const KEY: &str = "chain";

/// The oracle for the chained value.
#[derive(Debug, Default)]
pub(crate) struct ChainOracle {
    /// The longest value that was there for certain.
    known: Vec<u32>,
    /// Links that were certainly not written.
    refused: BTreeSet<u32>,
    tried: u32,
}

impl ChainOracle {
    /// Invariant: a conditional write is applied once, to the expected value, and is never lost. So of any two observed
    /// values one is a prefix of the other, and none is shorter than the value known before the request.
    fn check(&mut self, reader: &str, known_before: usize, found: &[u32]) -> Result<(), Violation> {
        let common = found.len().min(self.known.len());
        if found.len() < known_before || found[..common] != self.known[..common] {
            return Err(format!("BROKEN: the chain is {found:?} on {reader}, but was {:?}", self.known));
        }
        if found.len() > common {
            self.known = found.to_vec();
        }
        match self.known.iter().find(|link| self.refused.contains(link)) {
            Some(link) => Err(format!("BROKEN: link {link} of the chain was refused, but exists")),
            None => Ok(()),
        }
    }

    pub(crate) fn length(&self) -> usize {
        self.known.len()
    }
}

pub(crate) fn topic() -> Topic {
    Topic::Key(key())
}

fn key() -> KvKey {
    KvKey::new(KEY).unwrap()
}

/// The links, and when the last one was written.
pub(crate) fn links(state: &State) -> (Vec<u32>, Index) {
    let authority = Authority::unrestricted();
    let Some(entry) = state.view(&authority).kv_entry(&key()) else { return Default::default() };
    let (links, rest) = entry.value.value.as_bytes().as_chunks();
    assert!(rest.is_empty(), "BROKEN: the chain holds half a link");
    (links.iter().map(|link| u32::from_le_bytes(*link)).collect(), entry.modified)
}

fn write(links: &[u32], only_at: Index) -> Command {
    let value: Vec<u8> = links.iter().flat_map(|link| link.to_le_bytes()).collect();
    let put = KvPut { key: key(), value: KvValue::from(value), flags: 0, mode: KvPutMode::OnlyAt(only_at) };
    Command::Kv(Box::new(KvChange::Put(put)))
}

/// A client that adds links until the chaos ends.
pub(crate) async fn run_client(simulation: Rc<Simulation>, mut rng: StdRng) {
    while !simulation.are_faults_over() {
        tokio::time::sleep(Duration::from_millis(rng.random_range(1..200))).await;
        if let Some((number, replica)) = simulation.choose_server(&mut rng) {
            add(&simulation, number, &replica).await;
        }
    }
}

/// Adds a link through this server; whether it did.
pub(crate) async fn add(simulation: &Simulation, server: usize, replica: &Replica) -> bool {
    let reader = format!("server {server}");
    let known = || simulation.chain.borrow().known.len();
    let before = known();
    let Ok(state) = replica.read(ReadConsistency::Default).await else { return false };
    let (mut links, at) = links(&state);
    simulation.expect(simulation.chain.borrow_mut().check(&reader, before, &links));

    let link = {
        let mut chain = simulation.chain.borrow_mut();
        chain.tried += 1;
        chain.tried
    };
    links.push(link);

    let before = known();
    let outcome = replica.propose(&Authority::unrestricted(), write(&links, at)).await;
    simulation.note(&format!("link {link} on {server}: {outcome:?}"));
    let mut chain = simulation.chain.borrow_mut();
    match outcome {
        Ok(CommandOutcome::Applied) => {
            simulation.expect(chain.check(&reader, before, &links));
            return true;
        }
        Err(Error::Unknown(_)) => {}
        Ok(_) | Err(_) => {
            chain.refused.insert(link);
            let known = chain.known.clone();
            simulation.expect(chain.check(&reader, 0, &known));
        }
    }
    false
}
