//! Delta encoding of response bodies, in the spirit of RFC 3229. Omits which versions are kept, and by whom.
//!
//! ```text
//!   delta:       | length of the result | CRC-32 of the result | instruction ...
//!   instruction: | length of the literal | literal | offset in the base | length to copy from there |
//! ```
//!
//! All numbers are little-endian and have 32 bits. A [`MatchList`] holds only positions, so that the literals of a
//! delta always come from the body that it produces, and never from a version in between.

use std::collections::HashMap;

use bytes::Bytes;
use http::HeaderValue;

/// Maximum size of a body that deltas apply to, in bytes. It bounds the memory for comparing and rebuilding bodies.
pub const DELTA_BODY_BYTES_MAX: usize = 32 << 20;

/// Maximum number of ranges in a list, which bounds its memory. Whatever else matches is sent as a literal.
const RANGES_MAX: usize = 1024;

/// Minimum length of a range, in bytes. A shorter one saves hardly more than its instruction takes.
const RANGE_BYTES_MIN: usize = 32;

/// Number of bytes that are compared at once.
const BLOCK_BYTES: usize = 256;

/// Size of the length and the checksum.
const HEADER_BYTES: usize = 8;

/// Size of an instruction without its literal.
const INSTRUCTION_BYTES: usize = 12;

/// A body that a node has, and names in a request so that it receives only what differs.
#[derive(Debug, Clone)]
pub struct DeltaBase {
    /// The [name](crate::headers::DIGEST) of the uncompressed body.
    pub digest: HeaderValue,
    /// The body.
    pub body: Bytes,
    /// Whether `body` is compressed with gzip.
    pub is_gzip: bool,
}

/// The ranges of a body that also occur in its base, in order and without overlaps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MatchList(Vec<MatchedRange>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct MatchedRange {
    in_base: usize,
    in_body: usize,
    length: usize,
}

impl MatchList {
    /// Compares a body with its base, in linear time. Neither may exceed [`DELTA_BODY_BYTES_MAX`].
    pub fn find(base: &[u8], body: &[u8]) -> Self {
        let prefix = common_prefix(base, body);
        let suffix = common_suffix(&base[prefix..], &body[prefix..]);
        let base = &base[..base.len() - suffix];
        let body = &body[..body.len() - suffix];

        let mut ranges = vec![MatchedRange { in_base: 0, in_body: 0, length: prefix }];
        match_chunks(base, body, prefix, &mut ranges);
        ranges.push(MatchedRange { in_base: base.len(), in_body: body.len(), length: suffix });
        Self::from_ranges(ranges.into_iter())
    }

    /// Returns the matches between this list's base and the body of `next`, whose base is this list's body.
    #[must_use]
    pub fn compose(&self, next: &Self) -> Self {
        Self::from_ranges(next.0.iter().flat_map(|later| {
            let end = later.in_base + later.length;
            let first = self.0.partition_point(|earlier| earlier.end() <= later.in_base);
            self.0[first..].iter().take_while(move |earlier| earlier.in_body < end).map(move |earlier| {
                let start = earlier.in_body.max(later.in_base);
                MatchedRange {
                    in_base: earlier.in_base + (start - earlier.in_body),
                    in_body: later.in_body + (start - later.in_base),
                    length: earlier.end().min(end) - start,
                }
            })
        }))
    }

    fn from_ranges(ranges: impl Iterator<Item = MatchedRange>) -> Self {
        Self(ranges.filter(|range| range.length >= RANGE_BYTES_MIN).take(RANGES_MAX).collect())
    }

    /// Returns the size of the delta for this list's body, which has `body_bytes`.
    pub fn delta_bytes(&self, body_bytes: usize) -> usize {
        let copied: usize = self.0.iter().map(|range| range.length).sum();
        HEADER_BYTES + INSTRUCTION_BYTES * (self.0.len() + 1) + body_bytes - copied
    }

    /// Encodes the delta for this list's body, which has this [`body_checksum`].
    pub fn encode(&self, body: &[u8], checksum: u32) -> Vec<u8> {
        let mut delta = Vec::with_capacity(self.delta_bytes(body.len()));
        push_number(&mut delta, body.len());
        delta.extend_from_slice(&checksum.to_le_bytes());

        let last = MatchedRange { in_base: 0, in_body: body.len(), length: 0 };
        let mut done = 0;
        for range in self.0.iter().chain([&last]) {
            push_number(&mut delta, range.in_body - done);
            delta.extend_from_slice(&body[done..range.in_body]);
            push_number(&mut delta, range.in_base);
            push_number(&mut delta, range.length);
            done = range.end();
        }
        delta
    }

    /// Returns the memory that the list takes, in bytes.
    pub fn size_bytes(&self) -> usize {
        size_of::<Self>() + self.0.capacity() * size_of::<MatchedRange>()
    }
}

impl MatchedRange {
    /// Returns the end of the range in the body.
    fn end(&self) -> usize {
        self.in_body + self.length
    }
}

/// Returns the checksum with which a delta's result is verified.
pub fn body_checksum(body: &[u8]) -> u32 {
    crc32fast::hash(body)
}

/// Returns the size of the body that a delta announces, unless it exceeds [`DELTA_BODY_BYTES_MAX`].
pub fn rebuilt_bytes(mut delta: &[u8]) -> Option<usize> {
    take_number(&mut delta).filter(|length| *length <= DELTA_BODY_BYTES_MAX)
}

/// Rebuilds a body, using at most [`rebuilt_bytes`]. Returns `None` if the delta is malformed or has another base.
pub fn apply_delta(base: &[u8], delta: &[u8]) -> Option<Vec<u8>> {
    let length = rebuilt_bytes(delta)?;
    let mut rest = delta.get(size_of::<u32>()..)?;
    let checksum = take_number(&mut rest)?;
    let mut body = Vec::with_capacity(length);
    while !rest.is_empty() {
        let literal_bytes = take_number(&mut rest)?;
        let literal = rest.split_off(..literal_bytes)?;
        let offset = take_number(&mut rest)?;
        let copied = base.get(offset..)?.get(..take_number(&mut rest)?)?;
        if literal.len() + copied.len() > length - body.len() {
            return None;
        }
        body.extend_from_slice(literal);
        body.extend_from_slice(copied);
    }
    (body.len() == length && body_checksum(&body) as usize == checksum).then_some(body)
}

/// Appends the matches after `start`. Each begins with a chunk that is unique in the base, and grows in both
/// directions over bytes that no other match covers, so that no byte is visited more than a few times.
fn match_chunks(base: &[u8], body: &[u8], start: usize, ranges: &mut Vec<MatchedRange>) {
    let offsets = index_chunks(base, start);
    let mut covered = start;
    let mut at = start;
    // The last range is reserved for the common suffix.
    while at < body.len() && ranges.len() < RANGES_MAX - 1 {
        let chunk = first_chunk(&body[at..]);
        let Some(&Some(offset)) = offsets.get(chunk) else {
            at += chunk.len();
            continue;
        };
        let before = common_suffix(&base[..offset], &body[covered..at]);
        let after = common_prefix(&base[offset..], &body[at..]);
        ranges.push(MatchedRange { in_base: offset - before, in_body: at - before, length: before + after });
        at += after;
        covered = at;
    }
}

/// Returns the offset of each long chunk after `start`, or `None` for one that is repeated. The hasher is keyed,
/// because clients choose the content.
fn index_chunks(base: &[u8], start: usize) -> HashMap<&[u8], Option<usize>> {
    let mut offsets = HashMap::new();
    let mut at = start;
    while at < base.len() {
        let chunk = first_chunk(&base[at..]);
        if chunk.len() >= RANGE_BYTES_MIN {
            offsets.entry(chunk).and_modify(|offset| *offset = None).or_insert(Some(at));
        }
        at += chunk.len();
    }
    offsets
}

/// Returns the bytes up to and including the start of the next JSON object.
fn first_chunk(bytes: &[u8]) -> &[u8] {
    bytes.iter().position(|byte| *byte == b'{').map_or(bytes, |at| &bytes[..=at])
}

fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    let blocks = one.as_chunks::<BLOCK_BYTES>().0.iter().zip(other.as_chunks::<BLOCK_BYTES>().0);
    let equal = BLOCK_BYTES * blocks.take_while(|(one, other)| one == other).count();
    equal + one[equal..].iter().zip(&other[equal..]).take_while(|(one, other)| one == other).count()
}

fn common_suffix(one: &[u8], other: &[u8]) -> usize {
    let blocks = one.rchunks_exact(BLOCK_BYTES).zip(other.rchunks_exact(BLOCK_BYTES));
    let equal = BLOCK_BYTES * blocks.take_while(|(one, other)| one == other).count();
    let bytes = one[..one.len() - equal].iter().rev().zip(other[..other.len() - equal].iter().rev());
    equal + bytes.take_while(|(one, other)| one == other).count()
}

fn push_number(delta: &mut Vec<u8>, number: usize) {
    delta.extend_from_slice(&u32::try_from(number).unwrap_or(u32::MAX).to_le_bytes());
}

fn take_number(rest: &mut &[u8]) -> Option<usize> {
    let (number, after) = rest.split_first_chunk()?;
    *rest = after;
    usize::try_from(u32::from_le_bytes(*number)).ok()
}

#[cfg(test)]
mod fuzz {
    use super::*;
    use crate::fuzzer::fuzz_target;

    #[test]
    fn fuzz_delta() {
        let base = b"the bytes that both versions of the body have".repeat(2);
        let body = [b"before", base.as_slice(), b"after"].concat();
        let seed = MatchList::find(&base, &body).encode(&body, body_checksum(&body));
        fuzz_target!([seed], "", |delta| {
            if let Some(rebuilt) = apply_delta(&base, delta) {
                assert_eq!(Some(rebuilt.len()), rebuilt_bytes(delta));
                assert_eq!(body_checksum(&rebuilt).to_le_bytes(), delta[4..HEADER_BYTES]);
            }
            // The checksum rejects almost every mutation, so an input counts once its instructions are read.
            rebuilt_bytes(delta).is_some()
        });
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Renders instances, each given as its node and its port.
    fn render(instances: &[(usize, u16)]) -> Vec<u8> {
        let weights = r#""Weights":{"Passing":1,"Warning":1},"EnableTagOverride":false,"Proxy":{}"#;
        let instance = |(node, port): &(usize, u16)| {
            format!(r#"{{"Node":"node-{node}","Datacenter":"dc1","Service":{{"Port":{port},{weights}}}}}"#)
        };
        format!("[{}]", instances.iter().map(instance).collect::<Vec<_>>().join(",")).into_bytes()
    }

    fn any_body() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            4 => vec((0..12_usize, 0..3_u16), 0..16).prop_map(|instances| render(&instances)),
            1 => vec(prop_oneof![1 => Just(b'{'), 30 => Just(b'a')], 0..600),
            1 => vec(any::<u8>(), 0..100),
        ]
    }

    /// Returns the delta, after checking that it rebuilds the body.
    fn check(matches: &MatchList, base: &[u8], body: &[u8]) -> Vec<u8> {
        let delta = matches.encode(body, body_checksum(body));
        assert_eq!(delta.len(), matches.delta_bytes(body.len()));
        assert!(apply_delta(base, &delta).is_some_and(|rebuilt| rebuilt == body));
        delta
    }

    proptest! {
        #[test]
        fn composed_matches_rebuild_every_later_version(base in any_body(), versions in vec(any_body(), 1..5)) {
            let mut matches = MatchList::find(&base, &base);
            let mut previous = &base;
            for body in &versions {
                let step = MatchList::find(previous, body);
                check(&step, previous, body);
                matches = matches.compose(&step);
                check(&matches, &base, body);
                previous = body;
            }
        }

        #[test]
        fn a_wrong_base_never_yields_a_wrong_body(base in any_body(), body in any_body(), other in any_body()) {
            let delta = check(&MatchList::find(&base, &body), &base, &body);
            prop_assert!(apply_delta(&other, &delta).is_none_or(|rebuilt| rebuilt == body));
        }
    }

    #[test]
    fn distant_changes_stay_small() {
        let mut instances: Vec<_> = (0..5000).map(|node| (node, 80)).collect();
        let base = render(&instances);
        instances[3].1 = 81;
        instances.remove(1000);
        instances.insert(2000, (7777, 80));
        instances.swap(3000, 4000);
        instances[4990].1 = 8080;
        let body = render(&instances);
        let delta = check(&MatchList::find(&base, &body), &base, &body);
        assert!(delta.len() < 400, "{}", delta.len());
    }

    #[test]
    fn the_number_of_ranges_is_bounded() {
        let mut instances: Vec<_> = (0..3 * RANGES_MAX).map(|node| (node, 80)).collect();
        let base = render(&instances);
        instances.reverse();
        let body = render(&instances);
        let matches = MatchList::find(&base, &body);
        assert!(matches.0.len() <= RANGES_MAX);
        check(&matches, &base, &body);
    }

    #[test]
    fn a_delta_cannot_exceed_its_bounds() {
        let base = [b'x'; 100];
        let apply = |length: usize, copies: &[[usize; 2]]| {
            let mut delta = Vec::new();
            let header = [length, body_checksum(&base) as usize];
            let instructions = copies.iter().flat_map(|&[offset, length]| [0, offset, length]);
            header.into_iter().chain(instructions).for_each(|number| push_number(&mut delta, number));
            apply_delta(&base, &delta)
        };
        assert_eq!(apply(100, &[[0, 100]]), Some(base.to_vec()));
        assert_eq!(apply(100, &[[1, 100]]), None);
        assert_eq!(apply(100, &[[usize::MAX, usize::MAX]]), None);
        assert_eq!(apply(100, &[[0, 100], [0, 100]]), None);
        assert_eq!(apply(101, &[[0, 100]]), None);
        assert_eq!(rebuilt_bytes(&u32::MAX.to_le_bytes()), None);
    }
}
