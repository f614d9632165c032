//! Tests of the table of callers, in simulated time.

use super::*;

pub(crate) fn day(number: u64) -> Timestamp {
    Timestamp((1000 + number) * 86_400_000)
}

/// Returns one lookup of a service that is in the catalog.
pub(crate) fn lookup(service: &str, host: u32, last: Timestamp) -> CallerRow {
    let key = CallerKey {
        service: service.into(),
        address: Ipv4Addr::from(0x0a00_0000 + host).into(),
        route: UseRoute::Name,
        scope: SmolStr::default(),
        protocol: "DNS".into(),
        program: SmolStr::default(),
        agent: "agent".into(),
        is_on_agent: false,
        origin: SmolStr::default(),
    };
    CallerRow { subject: RowSubject::Caller(key), last, open: 0, count: 1, is_known: true }
}

fn unknown(service: &str, host: u32) -> CallerRow {
    CallerRow { is_known: false, ..lookup(service, host, day(0)) }
}

fn empty(holder: RecordHolder) -> CallerRecord {
    CallerRecord::new(holder, "own", day(0), day(0))
}

fn add(record: &mut CallerRecord, row: CallerRow) -> bool {
    let now = row.last;
    record.merge(row, RowSource::Firsthand, now)
}

fn times(record: &CallerRecord, service: &str) -> Vec<Timestamp> {
    record.callers_of(service).map(|(_, entry)| entry.last).collect()
}

fn notes(record: &CallerRecord) -> Vec<(RecordNoteKind, String)> {
    let to_note = |subject: &RowSubject| match subject {
        RowSubject::Note(note) => Some((note.kind, note.service.to_string())),
        RowSubject::Caller(_) => None,
    };
    record.rows().filter_map(|(subject, _)| to_note(subject)).collect()
}

#[test]
fn a_caller_is_kept_for_35_days_after_its_last_lookup() {
    let mut record = empty(RecordHolder::Server);
    add(&mut record, lookup("web", 1, day(0)));
    add(&mut record, lookup("web", 2, day(0)));
    add(&mut record, lookup("web", 2, day(1)));
    (1..=35).for_each(|number| record.advance(day(number)));
    assert_eq!(times(&record, "web"), [day(0), day(1)]);
    record.advance(day(36));
    assert_eq!(times(&record, "web"), [day(1)]);
    record.advance(day(37));
    assert_eq!((record.callers(), record.by_service.len(), record.by_address.len()), (0, 0, 0));
    assert_eq!(record.counted_since(), day(0));
}

#[test]
fn a_clock_that_jumps_restarts_the_count() {
    let mut record = empty(RecordHolder::Server);
    add(&mut record, lookup("web", 1, day(0)));
    record.advance(day(400));
    assert_eq!((record.callers(), record.counted_since(), record.run), (0, day(400), 1));
    add(&mut record, lookup("web", 1, day(400)));
    record.advance(day(1));
    assert_eq!((times(&record, "web"), record.counted_since()), (vec![day(1)], day(1)));
}

#[test]
fn pages_copy_all_rows_in_any_order_and_stop_echoing() {
    let mut source = empty(RecordHolder::Server);
    for host in 0..600 {
        add(&mut source, lookup("web", host, day(1)));
    }
    let mut copy = empty(RecordHolder::Server);
    add(&mut copy, lookup("web", 0, day(2)));
    let mut pages = Vec::new();
    let mut after = 0;
    while after < source.progress.change {
        let (page, end) = source.take_page(after, day(2));
        assert_eq!(page.counted_since.is_some(), end == source.progress.change);
        pages.push(page);
        after = end;
    }
    for row in pages.iter().rev().flat_map(|page| page.rows.clone()) {
        copy.merge(row, RowSource::Copied, day(2));
    }
    assert_eq!((copy.callers(), times(&copy, "web")[0], pages.len()), (600, day(2), 3));

    let settled = copy.progress;
    for row in pages.into_iter().flat_map(|page| page.rows) {
        copy.merge(row, RowSource::Copied, day(2));
    }
    assert_eq!(copy.progress, settled);
}

#[test]
fn random_names_evict_and_block_no_caller_of_a_real_service() {
    let mut record = empty(RecordHolder::Server);
    add(&mut record, lookup("gone", 1, day(0)));
    add(&mut record, unknown("typo", 1));
    let kept = (0..2 * UNKNOWN_PER_ADDRESS_MAX).filter(|number| add(&mut record, unknown(&number.to_string(), 2)));
    assert_eq!(kept.count(), UNKNOWN_PER_ADDRESS_MAX);
    assert_eq!(notes(&record), [(RecordNoteKind::DroppedUnknown, String::new())]);

    // A deregistered service stays known, even to the flooding host.
    for row in [lookup("web", 2, day(0)), unknown("gone", 2), unknown("other", 3)] {
        assert!(add(&mut record, row));
    }
    assert_eq!(["gone", "typo", "web", "other"].map(|name| times(&record, name).len()), [2, 1, 1, 1]);

    add(&mut record, lookup("0", 2, day(1)));
    assert!(add(&mut record, unknown("room", 2)), "a name that was registered later still counts as unknown");
}

#[test]
fn a_service_at_its_limit_affects_no_other() {
    let mut record = empty(RecordHolder::Server);
    for host in 0..=CALLERS_PER_SERVICE_MAX {
        add(&mut record, lookup("web", host as u32, day(0)));
    }
    assert!(add(&mut record, lookup("db", 1, day(0))) && add(&mut record, lookup("web", 1, day(1))));
    assert_eq!(record.callers(), CALLERS_PER_SERVICE_MAX + 1);
    assert_eq!(notes(&record), [(RecordNoteKind::Dropped, "web".to_owned())]);
}

#[test]
fn random_programs_of_one_host_share_a_row() {
    let mut record = empty(RecordHolder::Server);
    for number in 0..1000 {
        let mut row = lookup("web", 1, day(0));
        let RowSubject::Caller(key) = &mut row.subject else { unreachable!() };
        key.program = number.to_string().into();
        assert!(add(&mut record, row));
    }
    assert_eq!((record.callers(), notes(&record)), (VARIANTS_MAX + 1, Vec::new()));
}

#[test]
fn a_client_agent_evicts_only_delivered_callers() {
    let mut record = empty(RecordHolder::ClientAgent);
    for number in 0..AGENT_CALLERS_MAX {
        assert!(add(&mut record, unknown(&number.to_string(), 1)));
    }
    record.delivered = 1;
    assert!(add(&mut record, unknown("web", 1)) && notes(&record).is_empty());
    assert!(!add(&mut record, unknown("db", 1)));
    assert_eq!(["0", "1", "web"].map(|name| times(&record, name).len()), [0, 1, 1]);
    assert_eq!(notes(&record), [(RecordNoteKind::Dropped, String::new())]);
}

#[test]
fn the_rate_decays_and_a_count_is_reported_once() {
    let mut record = empty(RecordHolder::ClientAgent);
    let second = |number| day(0).saturating_add(Duration::from_secs(number));
    for number in 1..=300 {
        add(&mut record, CallerRow { count: 5, ..lookup("web", 1, second(number)) });
    }
    let entry = *record.callers_of("web").next().unwrap().1;
    assert!((4.5..5.5).contains(&entry.per_second(second(300))) && entry.per_second(second(600)) < 0.01);
    assert_eq!([(); 2].map(|()| record.take_page(0, second(300)).0.rows[0].count), [1500, 0]);
}
