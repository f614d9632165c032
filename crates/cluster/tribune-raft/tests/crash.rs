//! Simulates a power cut at every point, and checks that acknowledged writes survive and that no write is partially
//! applied.
//!
//! The log runs on a test disk that records every write and fsync of its two files. The test then builds the disk
//! images that a power cut could have left at and before each fsync: every unsynced sector may hold its old content or
//! any content written since. Each image is opened and must match the log after some operation no earlier than the last
//! acknowledged one.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use openraft::alias::OneshotReceiverOf;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use redb::{BackendError, StorageBackend};
use tribune_core::{Command, Deregistration, DeregistrationTarget, NodeName, SplitMix64};

use crate::blocking_pool::BlockingPool;
use crate::log::{LogDatabase, LogDatabaseError, LogOptions, LogStore};
use crate::types::{Entry, LogId, LogProposal, TypeConfig, Vote, log_id};

const SECTOR: usize = 512;
/// Disks tried for each sync, besides those where nothing, everything and the first half survived.
const MIXTURES: u64 = 6;

/// The journal is this short, so that it is full now and then.
const JOURNAL_BYTES: usize = 8 << 10;

/// The tables of the log and its journal.
type Files<T> = [T; 2];

/// One thing that happened to a file.
#[derive(Debug, Clone)]
enum Event {
    Write { offset: u64, bytes: Vec<u8> },
    Length(u64),
    Sync,
}

/// A disk event and the number of operations acknowledged before it.
#[derive(Debug, Clone)]
struct Moment {
    file: usize,
    event: Event,
    acknowledged: usize,
}

/// A file that records its operations.
#[derive(Debug, Clone, Default)]
struct Recorder {
    file: usize,
    content: Arc<Mutex<Vec<u8>>>,
    moments: Arc<Mutex<Vec<Moment>>>,
    acknowledged: Arc<AtomicUsize>,
    /// Whether syncs do nothing for now.
    is_forgetful: Arc<AtomicBool>,
}

impl Recorder {
    fn note(&self, event: Event) {
        let acknowledged = self.acknowledged.load(Ordering::SeqCst);
        self.moments.lock().push(Moment { file: self.file, event, acknowledged });
    }

    /// The other file of the same disk.
    fn journal(&self) -> Self {
        Self { file: 1, content: Arc::default(), ..self.clone() }
    }

    fn open_log(&self, journal: &Self) -> Result<LogDatabase, LogDatabaseError> {
        let options = LogOptions { journal_bytes: JOURNAL_BYTES, ..LogOptions::new("server") };
        LogDatabase::open_files(self.clone(), journal.clone(), options)
    }
}

impl StorageBackend for Recorder {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.content.lock().len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let content = self.content.lock();
        let from = offset as usize;
        let range = content.get(from..from + out.len()).ok_or_else(beyond_the_end)?;
        out.copy_from_slice(range);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.content.lock().resize(len as usize, 0);
        self.note(Event::Length(len));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        if !self.is_forgetful.load(Ordering::SeqCst) {
            self.note(Event::Sync);
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let from = offset as usize;
        let mut content = self.content.lock();
        content.get_mut(from..from + data.len()).ok_or_else(beyond_the_end)?.copy_from_slice(data);
        drop(content);
        self.note(Event::Write { offset, bytes: data.to_vec() });
        Ok(())
    }
}

fn beyond_the_end() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "beyond the end of the disk")
}

/// The expected contents of the log.
#[derive(Debug, Clone, Default, PartialEq)]
struct Model {
    entries: BTreeMap<u64, Entry>,
    vote: Option<Vote>,
    purged: Option<u64>,
}

#[derive(Debug, Clone)]
enum Operation {
    Append(Vec<Entry>),
    Vote(Vote),
    TruncateFrom(u64),
    Purge(LogId),
}

impl Model {
    fn after(&self, operation: &Operation) -> Self {
        let mut model = self.clone();
        match operation {
            Operation::Append(entries) => {
                model.entries.extend(entries.iter().map(|entry| (entry.log_id.index, entry.clone())));
            }
            Operation::Vote(vote) => model.vote = Some(*vote),
            Operation::TruncateFrom(index) => model.entries.retain(|held, _| held < index),
            Operation::Purge(up_to) => {
                model.entries.retain(|held, _| *held > up_to.index);
                model.purged = Some(up_to.index);
            }
        }
        model
    }
}

fn entries(random: &mut SplitMix64, term: u64, first: u64) -> Vec<Entry> {
    let entry = |index, length: u64| {
        let node = NodeName::new("n".repeat(1 + length as usize)).unwrap();
        let command = Command::Deregister(Deregistration { node, target: DeregistrationTarget::Node });
        let payload = openraft::EntryPayload::Normal(LogProposal::Command(Arc::new(command), None));
        Entry { log_id: log_id(term, index), payload }
    };
    (first..=first + random.next_u64() % 4).map(|index| entry(index, random.next_u64() % 400)).collect()
}

/// Bursts of operations as a server does them; those of one burst are queued together.
fn script(random: &mut SplitMix64) -> Vec<Vec<Operation>> {
    let mut term = 1;
    let mut next = 0;
    let mut purged = 0;
    let mut bursts = vec![];
    for round in 0..36 {
        let mut burst = vec![];
        for _ in 0..=random.next_u64() % 4 {
            let appended = entries(random, term, next);
            next += appended.len() as u64;
            burst.push(Operation::Append(appended));
        }

        match round % 9 {
            3 => {
                term += 1;
                burst.push(Operation::Vote(Vote::new(term, round)));
            }
            5 => {
                next = (next - 2).max(purged + 1);
                burst.push(Operation::TruncateFrom(next));
            }
            8 => {
                purged = next - 5;
                burst.push(Operation::Purge(log_id(term, purged)));
            }
            _ => {}
        }
        bursts.push(burst);
    }
    bursts
}

/// A follower with more entries than one commit purges installs a later snapshot, and appends at once.
fn snapshot_script() -> Vec<Vec<Operation>> {
    let append = |indexes: Range<u64>| {
        let entry = |index| Entry { log_id: log_id(1, index), payload: openraft::EntryPayload::Blank };
        Operation::Append(indexes.map(entry).collect())
    };
    vec![vec![append(0..1100)], vec![Operation::Purge(log_id(1, 5000)), append(5001..5004)], vec![append(5004..5005)]]
}

type Acknowledgement = OneshotReceiverOf<TypeConfig, Result<(), io::Error>>;

async fn perform(log: &mut LogStore, operation: Operation) -> Option<Acknowledgement> {
    match operation {
        Operation::Append(entries) => {
            let (sender, done) = TypeConfig::oneshot();
            log.append(entries, IOFlushed::signal(sender)).await.unwrap();
            return Some(done);
        }
        Operation::Vote(vote) => log.save_vote(&vote).await.unwrap(),
        Operation::TruncateFrom(0) => log.truncate_after(None).await.unwrap(),
        Operation::TruncateFrom(index) => {
            let before = log.try_get_log_entries(index - 1..index).await.unwrap();
            log.truncate_after(before.first().map(|entry| entry.log_id)).await.unwrap();
        }
        Operation::Purge(up_to) => log.purge(up_to).await.unwrap(),
    }
    None
}

/// The disk events recorded during the script.
struct Recording {
    /// The disk with an empty log on it.
    made: Files<Vec<u8>>,
    moments: Vec<Moment>,
    /// The log after each operation.
    models: Vec<Model>,
}

/// Runs the script, without the syncs of the `forgotten` burst. Their numbers would depend on how the writer batches.
async fn record(script: Vec<Vec<Operation>>, writer: BlockingPool, forgotten: Option<usize>) -> Recording {
    let disk = Recorder::default();
    let journal = disk.journal();
    let mut log = LogStore::open(disk.open_log(&journal).unwrap(), writer).unwrap();
    disk.moments.lock().clear();

    let made = [disk.content.lock().clone(), journal.content.lock().clone()];
    let mut models = vec![Model::default()];
    let mut durable = 0;
    for (number, burst) in script.into_iter().enumerate() {
        disk.is_forgetful.store(forgotten == Some(number), Ordering::SeqCst);
        let mut waiting = vec![];
        for operation in burst {
            models.push(models.last().unwrap().after(&operation));
            // A purge is durable only once a later operation is.
            if !matches!(operation, Operation::Purge(_)) {
                durable = models.len() - 1;
            }
            waiting.extend(perform(&mut log, operation).await);
        }
        for done in waiting {
            done.await.unwrap().unwrap();
        }
        disk.acknowledged.store(durable, Ordering::SeqCst);
    }

    // A script can end with a purge, which the writer may not have reached before it is closed.
    log.close().await;
    let moments = disk.moments.lock().clone();
    Recording { made, moments, models }
}

/// The durable contents of a file, and the writes since.
struct FileImage {
    synced: Vec<u8>,
    unsynced: Vec<Event>,
}

impl FileImage {
    /// Applies the first unsynced events to the file, keeping only the sectors that `survives` selects.
    fn with(&self, events: usize, mut survives: impl FnMut() -> bool) -> Vec<u8> {
        let mut content = self.synced.clone();
        for event in &self.unsynced[..events] {
            match event {
                Event::Length(length) => {
                    if survives() {
                        content.resize(*length as usize, 0);
                    }
                }
                Event::Write { offset, bytes } => write_sectors(&mut content, *offset as usize, bytes, &mut survives),
                Event::Sync => {}
            }
        }
        content
    }

    fn sync(&mut self) {
        self.synced = self.with(self.unsynced.len(), || true);
        self.unsynced.clear();
    }
}

fn write_sectors(content: &mut [u8], offset: usize, bytes: &[u8], survives: &mut impl FnMut() -> bool) {
    let mut at = 0;
    while at < bytes.len() {
        let end = bytes.len().min(at + SECTOR - (offset + at) % SECTOR);
        if survives()
            && let Some(sector) = content.get_mut(offset + at..offset + end)
        {
            sector.copy_from_slice(&bytes[at..end]);
        }
        at = end;
    }
}

/// Opens a disk and compares it with the permissible log contents.
fn verify(files: Files<Vec<u8>>, acknowledged: usize, models: &[Model]) -> Result<(), String> {
    let [disk, journal] =
        files.map(|content| Recorder { content: Arc::new(Mutex::new(content)), ..Recorder::default() });
    let recovered =
        disk.open_log(&journal).and_then(|disk| disk.recover_log(usize::MAX)).map_err(|error| error.to_string())?;
    let found = Model {
        entries: recovered.entries.into_iter().map(|entry| (entry.log_id.index, entry)).collect(),
        vote: recovered.vote,
        purged: recovered.purged.map(|id| id.index),
    };
    if models[acknowledged..].contains(&found) {
        Ok(())
    } else {
        Err(format!("{acknowledged} operations were acknowledged, but the log holds {found:?}"))
    }
}

/// All disks that a power cut could leave; the complaints about them.
fn cut_everywhere(recording: Recording) -> (usize, Vec<String>) {
    let Recording { made, moments, models } = recording;
    let mut random = SplitMix64(11);
    let mut images = made.map(|synced| FileImage { synced, unsynced: vec![] });
    let mut violations = vec![];
    let mut tried = 0;
    let end = Moment { file: 0, event: Event::Sync, acknowledged: models.len() - 1 };
    for (at, Moment { file, event, acknowledged }) in moments.iter().chain([&end]).enumerate() {
        if !matches!(event, Event::Sync) {
            images[*file].unsynced.push(event.clone());
            continue;
        }

        let part = |divisor: usize| {
            images.each_ref().map(|image| image.with(image.unsynced.len().checked_div(divisor).unwrap_or(0), || true))
        };
        let mut disks = vec![part(0), part(1), part(2)];
        for mixture in 0..MIXTURES {
            let mut survives = || random.next_u64() % 8 > mixture;
            disks.push(images.each_ref().map(|image| image.with(image.unsynced.len(), &mut survives)));
        }

        tried += disks.len();
        let violation = |disk| verify(disk, *acknowledged, &models).err();
        violations.extend(disks.into_iter().filter_map(violation).map(|text| format!("event {at}: {text}")));
        images[*file].sync();
    }
    (tried, violations)
}

#[tokio::test]
async fn acknowledged_writes_survive_power_loss_at_any_point() {
    let (tried, violations) = cut_everywhere(record(script(&mut SplitMix64(7)), BlockingPool::Threads, None).await);
    assert!(tried > 250, "only {tried} disks were tried");
    assert_eq!(violations.first(), None, "{} of {tried} disks are wrong", violations.len());
}

#[tokio::test]
async fn a_purge_past_the_end_and_the_next_append_survive_power_loss_at_any_point() {
    // The writer is a task on this thread, so each burst is one commit.
    let (tried, violations) = cut_everywhere(record(snapshot_script(), BlockingPool::Inline, None).await);
    assert!(tried > 25, "only {tried} disks were tried");
    assert_eq!(violations.first(), None, "{} of {tried} disks are wrong", violations.len());
}

#[tokio::test]
async fn missing_fsync_is_detected() {
    let (_, violations) = cut_everywhere(record(script(&mut SplitMix64(7)), BlockingPool::Threads, Some(4)).await);
    assert!(!violations.is_empty(), "a log that does not sync passed");
}
