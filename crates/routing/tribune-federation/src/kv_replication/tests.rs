//! Both ends of the call, without a network. Each test has its own prefix, because the batches are shared.

use tribune_core::kv_replication::{KvGrant, KvReplicationChange};
use tribune_core::{Command, Index, KvChange, KvPut, KvPutMode};
use tribune_rpc::calls::encode_message;

use super::*;

struct SendingSite {
    state: State,
    grant: KvGrant,
}

impl SendingSite {
    /// Returns a source with five values of 300 kB, which take two pages.
    fn new(prefix: &str) -> Self {
        let grant = KvGrant { prefix: KvKey::new(prefix).unwrap(), to: DatacenterName::new("dc2").unwrap() };
        let mut site = Self { state: State::default(), grant: grant.clone() };
        site.apply(&Command::KvReplication(Box::new(KvReplicationChange::Allow(grant, KvOrigin(1)))));
        site.write_all(0);
        site
    }

    fn apply(&mut self, command: &Command) {
        self.state.apply(Index(self.state.index().0 + 1), command);
    }

    fn write_all(&mut self, byte: u8) {
        for number in 0..5 {
            let key = KvKey::new(format!("{}{number}", self.grant.prefix)).unwrap();
            let put = KvPut { key, value: vec![byte; 300_000].into(), flags: 0, mode: KvPutMode::Always };
            self.apply(&Command::Kv(Box::new(KvChange::Put(put))));
        }
    }

    fn part(&self, position: &KvCopyPosition, download: &KvDownload) -> Result<KvPagePart, KvCopyFailure> {
        let wanted = KvCopyWish::Part(download.next_request());
        let request =
            KvCopyRequest { wanted, ..KvCopyRequest::for_summary(&self.grant.prefix, position.clone(), true) };
        let reply = respond(&self.state, &request, &self.grant.to, "log")?.reply;
        let KvCopyReply::Part(part) = decode_message(&encode_message(&reply).unwrap()).unwrap() else { panic!() };
        Ok(part)
    }
}

#[test]
fn a_batch_is_one_state_however_much_changes_during_its_transfer() {
    let mut source = SendingSite::new("busy/");
    let mut download = KvDownload::default();
    download.adapt_to_line(100, Duration::ZERO);
    let mut position = KvCopyPosition::default();
    let mut values = Vec::new();
    for round in 1..100 {
        let part = source.part(&position, &download).unwrap();
        assert!(part.bytes.len() <= 32 << 10);
        source.write_all(round);
        let Some(KvReceivedPage { sent, delayed_since }) = download.add_part(&part).unwrap() else { continue };
        values.extend(sent.page.changes.iter().flat_map(|(_, value)| value).map(|it| it.value.as_bytes()[0]));
        position = sent.page.next;
        if sent.completes_state {
            assert!(sent.checksum.is_some() && delayed_since.is_some());
            assert_eq!(values, [0; 5]);
            return;
        }
    }
    panic!("no state was completed");
}

#[test]
fn a_lost_batch_restarts_the_page_and_a_revoked_grant_ends_it() {
    let mut source = SendingSite::new("lost/");
    let position = KvCopyPosition::default();
    let mut download = KvDownload::default();
    download.add_part(&source.part(&position, &download).unwrap()).unwrap();
    // Another leader of the same datacenter replaces the batch.
    source.part(&position, &KvDownload::default()).unwrap();
    let part = source.part(&position, &download).unwrap();
    assert_eq!(part.offset, 0);
    download.add_part(&part).unwrap();
    assert_eq!(source.part(&position, &download).unwrap().offset, part.bytes.len());

    source.apply(&Command::KvReplication(Box::new(KvReplicationChange::Revoke(source.grant.clone()))));
    assert_eq!(source.part(&position, &download).unwrap_err(), KvCopyFailure::NotAllowed);
}

#[test]
fn invalid_parts_are_refused() {
    for (offset, length, is_last) in [(1, 8192, false), (0, 0, false), (0, 33 << 20, false), (0, 10, true)] {
        let part = KvPagePart { batch: 1, offset, bytes: vec![0xc1; length].into(), is_last };
        assert_eq!(KvDownload::default().add_part(&part).unwrap_err(), KvCopyFailure::InvalidPage);
    }
}

#[test]
fn a_part_occupies_any_line_for_less_than_a_second() {
    for bytes_per_second in [32_000.0, 125_000.0, 1_250_000.0, 125_000_000.0] {
        let mut download = KvDownload::default();
        // The round trip was shorter when the connection began.
        download.adapt_to_line(100, Duration::from_millis(1));
        let mut seconds = 0.0;
        for _ in 0..30 {
            let bytes = download.next_request().bytes_max;
            seconds = bytes as f64 / bytes_per_second;
            download.adapt_to_line(bytes, Duration::from_secs_f64(0.6 + seconds));
        }
        let is_largest = download.next_request().bytes_max == 2 << 20;
        assert!(seconds < 1.0 && (seconds > 0.2 || is_largest), "{seconds} s at {bytes_per_second} B/s");
    }
}

#[test]
fn an_older_version_reads_and_writes_the_reply_as_a_result() {
    type OlderReply = Result<KvCopyPage, KvCopyFailure>;
    let source = SendingSite::new("older/");
    let older = serde_json::json!({"prefix": "older/", "position": KvCopyPosition::default(), "wait_ms": 0});
    let request = decode_message(&encode_message(&older).unwrap()).unwrap();
    let page = respond(&source.state, &request, &source.grant.to, "log").unwrap().reply;
    for reply in [page, KvCopyReply::Failure(KvCopyFailure::NoLeader)] {
        let encoded = encode_message(&reply).unwrap();
        assert_eq!(encode_message(&decode_message::<OlderReply>(&encoded).unwrap()).unwrap(), encoded);
    }
}
