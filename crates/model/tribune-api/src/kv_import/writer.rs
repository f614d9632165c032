//! Checks an import against the datacenter, and then writes it. The caller's [`KvImportTarget`] performs all I/O.
//!
//! An import may be larger than a transaction, so it can fail halfway. The keys are written in their order, and the
//! import keeps count, so that the caller can report which ones were written.

use crate::kv::{InvalidKeyName, KvPair, check_key_name};
use crate::kv_replication::KvCopyBody;

/// Maximum number of keys in one request. It is the limit of the endpoint that checks permissions.
const BATCH_KEYS_MAX: usize = 64;

/// Maximum bytes of keys and values in one transaction. In base64 they fit the default of `limits.txn_max_req_len`.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// Maximum number of denied keys that an error names.
const NAMED_KEYS_MAX: usize = 5;

/// A modify index that no key has. A check-and-set with it passes the agent's checks, and changes nothing.
const UNUSED_INDEX: u64 = u64::MAX;

/// An agent's HTTP API, directed at one datacenter on behalf of one user.
pub trait KvImportTarget: Sync {
    /// A failed request.
    type Error: Send;

    /// Returns for each entry whether the user may write its key.
    fn authorize_writes(&self, entries: &[KvPair]) -> impl Future<Output = Result<Vec<bool>, Self::Error>> + Send;

    /// Returns the prefixes that are read-only copies.
    fn list_copies(&self) -> impl Future<Output = Result<Vec<KvCopyBody>, Self::Error>> + Send;

    /// Writes one key, as a check-and-set if `only_at` is set.
    fn write_one(&self, entry: &KvPair, only_at: Option<u64>) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Writes the keys in one transaction. Returns whether it was committed.
    fn write_all(&self, entries: &[KvPair]) -> impl Future<Output = Result<bool, Self::Error>> + Send;

    /// Returns what has become of a failed request.
    fn classify(error: &Self::Error) -> FailedRequestOutcome;
}

/// What has become of a failed request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailedRequestOutcome {
    /// The agent has rejected it.
    Refused,
    /// It has reached no server.
    NotDelivered,
    /// It may have been applied.
    Unknown,
}

/// The reason an import has ended early. Only [`KvImportError::Write`] can follow a write.
#[derive(Debug, thiserror::Error)]
pub enum KvImportError<E> {
    /// The API cannot address a key.
    #[error("Invalid key {key:?}: {reason}")]
    InvalidKey {
        /// The key.
        key: String,
        /// The rule that it breaks.
        reason: InvalidKeyName,
    },
    /// The user may not write these keys.
    #[error("Permission denied: the token may not write {}", name_keys(.0))]
    Denied(Vec<String>),
    /// A key belongs to another datacenter.
    #[error("The key {key:?} is part of a read-only copy of datacenter {from}; import it there")]
    ReadOnly {
        /// The key.
        key: String,
        /// The datacenter that writes it.
        from: String,
    },
    /// The checks could not be made.
    #[error("Failed checking the keys: {0}")]
    Check(E),
    /// A write has failed.
    #[error("Failed writing data for key {key}: {cause}")]
    Write {
        /// The first key of the request.
        key: String,
        /// The failure of the request.
        cause: E,
    },
}

/// An import and its progress.
#[derive(Debug)]
pub struct KvImport {
    entries: Vec<KvPair>,
    /// Number of entries that have been written.
    written: usize,
    /// Number of further entries that a failed request may have written.
    uncertain: usize,
    /// The entries before this position are written one by one, because their transaction was refused.
    single_until: usize,
}

impl KvImport {
    /// Creates an import that has written nothing.
    pub fn new(entries: Vec<KvPair>) -> Self {
        Self { entries, written: 0, uncertain: 0, single_until: 0 }
    }

    /// Checks the names, the permissions, the read-only prefixes and the sizes, and changes nothing.
    pub async fn check<T: KvImportTarget>(&self, target: &T) -> Result<(), KvImportError<T::Error>> {
        for KvPair { key, .. } in &self.entries {
            check_key_name(key).map_err(|reason| KvImportError::InvalidKey { key: key.clone(), reason })?;
        }
        self.check_permissions(target).await?;
        self.check_copies(target).await?;

        // Only the agent knows its limit for values.
        if let Some(largest) = self.entries.iter().max_by_key(|entry| entry.value.len()) {
            let tried = target.write_one(largest, Some(UNUSED_INDEX)).await;
            tried.map_err(|cause| KvImportError::Write { key: largest.key.clone(), cause })?;
        }
        Ok(())
    }

    async fn check_permissions<T: KvImportTarget>(&self, target: &T) -> Result<(), KvImportError<T::Error>> {
        let mut denied = Vec::new();
        for entries in self.entries.chunks(BATCH_KEYS_MAX) {
            let verdicts = match target.authorize_writes(entries).await {
                Ok(verdicts) => verdicts,
                // ACLs are disabled, or the endpoint is blocked. The writes are authorized in any case.
                Err(error) if T::classify(&error) == FailedRequestOutcome::Refused => break,
                Err(error) => return Err(KvImportError::Check(error)),
            };
            for (entry, is_allowed) in entries.iter().zip(verdicts) {
                if !is_allowed {
                    denied.push(entry.key.clone());
                }
            }
        }
        if denied.is_empty() { Ok(()) } else { Err(KvImportError::Denied(denied)) }
    }

    async fn check_copies<T: KvImportTarget>(&self, target: &T) -> Result<(), KvImportError<T::Error>> {
        let copies = match target.list_copies().await {
            Ok(copies) => copies,
            // Consul has no copies, and no such endpoint.
            Err(error) if T::classify(&error) == FailedRequestOutcome::Refused => return Ok(()),
            Err(error) => return Err(KvImportError::Check(error)),
        };
        for copy in copies {
            if let Some(entry) = self.entries.iter().find(|entry| entry.key.starts_with(&copy.prefix)) {
                return Err(KvImportError::ReadOnly { key: entry.key.clone(), from: copy.from });
            }
        }
        Ok(())
    }

    /// Writes the next few keys and returns them. Returns none once all have been written.
    pub async fn write_next<T: KvImportTarget>(&mut self, target: &T) -> Result<&[KvPair], KvImportError<T::Error>> {
        let start = self.written;
        let count = self.next_batch_len();
        if count > 1 {
            match target.write_all(&self.entries[start..start + count]).await {
                Ok(true) => return Ok(self.record_written(count)),
                Err(cause) if T::classify(&cause) != FailedRequestOutcome::Refused => {
                    return Err(self.record_failure::<T>(count, cause));
                }
                // Single writes have other limits, and they find the key that is at fault.
                Ok(false) | Err(_) => self.single_until = start + count,
            }
        }

        let Some(entry) = self.entries.get(start) else { return Ok(&[]) };
        match target.write_one(entry, None).await {
            Ok(()) => Ok(self.record_written(1)),
            Err(cause) => Err(self.record_failure::<T>(1, cause)),
        }
    }

    /// Returns the number of entries that fit in the next transaction.
    fn next_batch_len(&self) -> usize {
        if self.written < self.single_until {
            return 0;
        }
        let mut count = 0;
        let mut bytes = 0;
        for entry in self.entries[self.written..].iter().take(BATCH_KEYS_MAX) {
            bytes += entry.key.len() + entry.value.len();
            if bytes > BATCH_BYTES_MAX {
                break;
            }
            count += 1;
        }
        count
    }

    fn record_written(&mut self, count: usize) -> &[KvPair] {
        self.written += count;
        &self.entries[self.written - count..self.written]
    }

    fn record_failure<T: KvImportTarget>(&mut self, count: usize, cause: T::Error) -> KvImportError<T::Error> {
        if T::classify(&cause) == FailedRequestOutcome::Unknown {
            self.uncertain = count;
        }
        KvImportError::Write { key: self.entries[self.written].key.clone(), cause }
    }

    /// Returns the entries that have certainly been written.
    pub fn written(&self) -> &[KvPair] {
        &self.entries[..self.written]
    }

    /// Describes how far a failed import has got, in sentences.
    pub fn describe_progress(&self) -> String {
        let total = self.entries.len();
        let mut sentences = Vec::new();
        if let Some(last) = self.written().last() {
            sentences.push(format!("Wrote {} of {total} keys, from the first to {:?}.", self.written, last.key));
        }
        match &self.entries[self.written..self.written + self.uncertain] {
            [] => {}
            [only] => sentences.push(format!("The key {:?} may have been written.", only.key)),
            [first, .., last] => sentences.push(format!(
                "The {} keys from {:?} to {:?} may have been written.",
                self.uncertain, first.key, last.key
            )),
        }
        if sentences.is_empty() {
            return "Nothing was written.".to_owned();
        }
        format!("{} Repeat the import to write the rest.", sentences.join(" "))
    }
}

fn name_keys(keys: &[String]) -> String {
    let named: Vec<_> = keys.iter().take(NAMED_KEYS_MAX).map(|key| format!("{key:?}")).collect();
    match keys.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Mutex;
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// A datacenter that treats each key as its name says.
    #[derive(Default)]
    struct ScriptedDatacenter {
        value_bytes_max: usize,
        /// The keys of each request that has written.
        writes: Mutex<Vec<Vec<String>>>,
    }

    impl ScriptedDatacenter {
        fn write(&self, entries: &[KvPair]) -> Result<(), &'static str> {
            for fault in ["refused", "timeout", "offline"] {
                if entries.iter().any(|entry| entry.key == fault) {
                    return Err(fault);
                }
            }
            self.writes.lock().unwrap().push(entries.iter().map(|entry| entry.key.clone()).collect());
            Ok(())
        }
    }

    impl KvImportTarget for ScriptedDatacenter {
        type Error = &'static str;

        async fn authorize_writes(&self, entries: &[KvPair]) -> Result<Vec<bool>, &'static str> {
            Ok(entries.iter().map(|entry| !entry.key.starts_with("denied")).collect())
        }

        async fn list_copies(&self) -> Result<Vec<KvCopyBody>, &'static str> {
            Ok(vec![KvCopyBody { prefix: "copy/".to_owned(), from: "hub".to_owned(), ..KvCopyBody::default() }])
        }

        async fn write_one(&self, entry: &KvPair, only_at: Option<u64>) -> Result<(), &'static str> {
            if entry.value.len() > self.value_bytes_max {
                return Err("too large");
            }
            if only_at.is_some() { Ok(()) } else { self.write(std::slice::from_ref(entry)) }
        }

        async fn write_all(&self, entries: &[KvPair]) -> Result<bool, &'static str> {
            self.write(entries).map(|()| true)
        }

        fn classify(error: &&'static str) -> FailedRequestOutcome {
            match *error {
                "timeout" => FailedRequestOutcome::Unknown,
                "offline" => FailedRequestOutcome::NotDelivered,
                _ => FailedRequestOutcome::Refused,
            }
        }
    }

    fn entry(key: &str, bytes: usize) -> KvPair {
        KvPair { key: key.to_owned(), value: vec![7; bytes], ..KvPair::default() }
    }

    /// Returns the error with the progress, if any, and the number of keys in each write.
    fn run(entries: Vec<KvPair>, value_bytes_max: usize) -> (String, Vec<usize>) {
        let target = ScriptedDatacenter { value_bytes_max, ..ScriptedDatacenter::default() };
        let mut import = KvImport::new(entries);
        let Poll::Ready(outcome) = pin!(async {
            import.check(&target).await?;
            while !import.write_next(&target).await?.is_empty() {}
            Ok::<_, KvImportError<_>>(())
        })
        .poll(&mut Context::from_waker(Waker::noop())) else {
            panic!("the datacenter never waits");
        };

        let writes = target.writes.into_inner().unwrap();
        assert!(import.written().iter().map(|entry| &entry.key).eq(writes.iter().flatten()));
        let report = outcome.err().map(|error| format!("{error}. {}", import.describe_progress()));
        (report.unwrap_or_default(), writes.iter().map(Vec::len).collect())
    }

    fn after_seventy_keys(last: KvPair) -> Vec<KvPair> {
        (1..=70).map(|number| entry(&format!("k{number}"), 1)).chain([last]).collect()
    }

    #[test]
    fn a_foreseeable_failure_writes_nothing() {
        for (last, reason) in [
            (entry("denied", 1), "the token may not write \"denied\""),
            (entry("copy/a", 1), "read-only copy of datacenter hub"),
            (entry("a//b", 1), "Invalid key \"a//b\""),
            (entry("large", 11), "key large: too large"),
        ] {
            let (report, writes) = run(after_seventy_keys(last), 10);
            assert!(report.contains(reason) && report.ends_with("Nothing was written."), "{report}");
            assert!(writes.is_empty(), "{report}");
        }
    }

    #[test]
    fn a_late_failure_reports_the_written_keys() {
        for (key, progress) in [
            ("refused", "key refused: refused. Wrote 70 of 71 keys, from the first to \"k70\". Repeat"),
            ("offline", "Wrote 64 of 71 keys, from the first to \"k64\". Repeat"),
            ("timeout", "\"k64\". The 7 keys from \"k65\" to \"timeout\" may have been written. Repeat"),
        ] {
            let (report, _) = run(after_seventy_keys(entry(key, 1)), 10);
            assert!(report.contains(progress), "{report}");
        }
    }

    #[test]
    fn transactions_are_limited_in_keys_and_bytes() {
        let sizes = |count, bytes| run((0..count).map(|at| entry(&format!("k{at}"), bytes)).collect(), usize::MAX);
        assert_eq!(sizes(130, 1), (String::new(), vec![64, 64, 2]));
        assert_eq!(sizes(80, 7000), (String::new(), vec![37, 37, 6]));
        assert_eq!(sizes(2, 512 << 10), (String::new(), vec![1, 1]));
        assert_eq!(sizes(0, 0), (String::new(), Vec::new()));
    }

    #[test]
    fn many_denied_keys_are_counted() {
        let (report, _) = run((0..100).map(|at| entry(&format!("denied{at}"), 0)).collect(), 0);
        assert!(report.contains("\"denied3\", \"denied4\" and 95 more."), "{report}");
    }
}
