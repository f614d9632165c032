//! Decoding of an enum to which a later version may have added variants, with or without content.
//!
//! Only a response may be decoded in this way. A server that skipped a part of its log or snapshot would diverge, so
//! the tolerance belongs to a field of a message, and never to the enum itself.

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{self, DeserializeSeed, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use smol_str::SmolStr;

/// A value of the externally tagged enum `T`, or `None` if this version lacks its variant.
///
/// A known variant with invalid content is still an error, because dropping it would report a record as absent. The
/// input is read once and is not buffered. Its format must describe itself, as MessagePack and JSON do.
#[derive(Debug)]
pub struct MaybeKnown<T>(pub Option<T>);

struct MaybeKnownVisitor<T>(PhantomData<T>);

/// The map from a variant's name to its content. It notes whether the enum has rejected the name.
struct VariantEntry<A> {
    map: A,
    is_unknown: bool,
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for MaybeKnown<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(MaybeKnownVisitor::<T>(PhantomData)).map(Self)
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for MaybeKnownVisitor<T> {
    type Value = Option<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a variant of an enum")
    }

    fn visit_str<E: de::Error>(self, name: &str) -> Result<Option<T>, E> {
        Ok(T::deserialize(StrDeserializer::<RejectedVariant>::new(name)).ok())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Option<T>, A::Error> {
        let mut entry = VariantEntry { map, is_unknown: false };
        let decoded = T::deserialize(MapAccessDeserializer::new(&mut entry));
        if entry.is_unknown {
            entry.map.next_value::<IgnoredAny>()?;
            return Ok(None);
        }
        decoded.map(Some)
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for VariantEntry<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, A::Error> {
        let Some(name) = self.map.next_key::<SmolStr>()? else { return Ok(None) };
        let variant = seed.deserialize(StrDeserializer::<RejectedVariant>::new(name.as_str()));
        self.is_unknown = variant.is_err();
        variant.map(Some).map_err(de::Error::custom)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.map.next_value_seed(seed)
    }
}

/// An error without a message. The usual one lists all variants, which a peer could have formatted for each byte.
#[derive(Debug, thiserror::Error)]
#[error("unknown variant")]
struct RejectedVariant;

impl de::Error for RejectedVariant {
    fn custom<M: fmt::Display>(_: M) -> Self {
        Self
    }
}

/// Collects the known elements of a list. The others take no memory, however many a peer sends.
struct KnownListVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for KnownListVisitor<T> {
    type Value = Vec<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a list")
    }

    fn visit_seq<A: de::SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
        let mut known = Vec::new();
        while let Some(MaybeKnown(element)) = list.next_element::<MaybeKnown<T>>()? {
            known.extend(element);
        }
        Ok(known)
    }
}

/// Decodes a list without the elements whose variant this version lacks.
pub fn skip_unknown_variants<'de, D: Deserializer<'de>, T: Deserialize<'de>>(input: D) -> Result<Vec<T>, D::Error> {
    input.deserialize_seq(KnownListVisitor::<T>(PhantomData))
}

#[cfg(test)]
mod tests {
    use serde::Serialize;

    use crate::ids::Index;
    use crate::state::{SliceChanges, SnapshotRecord, Topic};

    /// The records of a later version.
    #[derive(Serialize)]
    enum LaterRecord {
        Header { index: Index, node_floor: Index, service_floor: Index, added: bool },
        Topic(Topic, Index),
        Check(u8),
        Marker,
        Pair(u8, Vec<u8>),
        Nested { topics: Vec<Topic> },
    }

    #[derive(Serialize)]
    struct LaterChanges {
        records: Vec<LaterRecord>,
        removed: Vec<u8>,
        is_reset: bool,
        is_complete: bool,
    }

    fn receive(records: Vec<LaterRecord>) -> Option<SliceChanges> {
        let changes = LaterChanges { records, removed: Vec::new(), is_reset: true, is_complete: true };
        rmp_serde::from_slice(&rmp_serde::to_vec_named(&changes).unwrap()).ok()
    }

    #[test]
    fn a_slice_keeps_the_records_around_unknown_ones() {
        let index = Index(7);
        let received = receive(vec![
            LaterRecord::Header { index, node_floor: index, service_floor: index, added: true },
            LaterRecord::Marker,
            LaterRecord::Pair(1, vec![2, 3]),
            LaterRecord::Nested { topics: vec![Topic::Nodes] },
            LaterRecord::Topic(Topic::Nodes, index),
        ]);
        let header = SnapshotRecord::Header { index, node_floor: index, service_floor: index };
        assert_eq!(received, Some(SliceChanges::whole(vec![header, SnapshotRecord::Topic(Topic::Nodes, index)])));
    }

    /// Without its check, an instance would be healthy.
    #[test]
    fn an_undecodable_check_fails_its_slice() {
        assert_eq!(receive(vec![LaterRecord::Check(1)]), None);
    }

    #[test]
    fn a_snapshot_rejects_an_unknown_record() {
        let record = rmp_serde::to_vec_named(&LaterRecord::Marker).unwrap();
        assert!(rmp_serde::from_slice::<SnapshotRecord>(&record).is_err());
    }
}
