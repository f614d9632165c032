//! Deserialization of lists with a length limit, dropping oversized elements that no honest member sends.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{Deserialize, Deserializer, Error, SeqAccess, Visitor};

use super::PeerRecord;
use crate::event::UserEvent;
use crate::member::{MemberKey, MemberMetadata};

/// An element of a bounded list.
pub(crate) trait BoundedElement {
    /// Returns whether the element's size is valid. An oversized element is dropped without rejecting the list, because
    /// the other elements describe other members and events, and remain valid.
    fn is_small(&self) -> bool {
        true
    }
}

impl BoundedElement for PeerRecord {}
impl BoundedElement for MemberKey {}
impl BoundedElement for u64 {}
impl BoundedElement for (String, String) {}

impl BoundedElement for MemberMetadata {
    fn is_small(&self) -> bool {
        self.check_size().is_ok()
    }
}

impl BoundedElement for UserEvent {
    fn is_small(&self) -> bool {
        self.is_small()
    }
}

/// Deserializes a list of at most `MAX` elements. A longer list fails the whole message before any of it is stored.
pub(crate) fn at_most<'de, D, T, const MAX: usize>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + BoundedElement,
{
    deserializer.deserialize_seq(BoundedList::<T, MAX>(PhantomData))
}

struct BoundedList<T, const MAX: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de> + BoundedElement, const MAX: usize> Visitor<'de> for BoundedList<T, MAX> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {MAX}")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
        let promised = elements.size_hint().unwrap_or(0);
        if promised > MAX {
            return Err(Error::invalid_length(promised, &self));
        }

        // Allocate as elements arrive instead of trusting the declared length.
        let mut list = Vec::new();
        let mut count = 0;
        while let Some(element) = elements.next_element::<T>()? {
            count += 1;
            if count > MAX {
                return Err(Error::invalid_length(count, &self));
            }
            if element.is_small() {
                list.push(element);
            }
        }
        Ok(list)
    }
}

#[cfg(test)]
mod tests {
    use crate::event::{EVENTS_MAX, UserEvent};
    use crate::member::MemberKey;
    use crate::wire::{GossipRequest, METADATA_BATCH_MAX, decode_message, encode_message};

    fn fetch(count: usize) -> GossipRequest {
        GossipRequest::Fetch { keys: vec![MemberKey::of("a", "1"); count] }
    }

    fn push(events: Vec<UserEvent>) -> GossipRequest {
        GossipRequest::Push { metadata: Vec::new(), events }
    }

    #[test]
    fn oversized_list_is_rejected() {
        let longest = fetch(METADATA_BATCH_MAX);
        assert_eq!(decode_message(&encode_message(&longest)), Some(longest));
        assert_eq!(decode_message::<GossipRequest>(&encode_message(&fetch(METADATA_BATCH_MAX + 1))), None);
        // Two megabytes of minimal metadata records.
        let metadata = [&[2, 0x80, 0x80, 0x10][..], &[0; 2 << 20]].concat();
        assert_eq!(decode_message::<GossipRequest>(&metadata), None);
        let event = UserEvent::new("id", "deploy", Vec::new());
        assert_eq!(decode_message::<GossipRequest>(&encode_message(&push(vec![event; EVENTS_MAX + 1]))), None);
    }

    #[test]
    fn oversized_list_element_is_skipped() {
        let event = |bytes| UserEvent::new("id", "deploy", vec![0; bytes]);
        let request = push(vec![event(1), event(2 << 20), event(2)]);
        assert_eq!(decode_message(&encode_message(&request)), Some(push(vec![event(1), event(2)])));
    }
}
