//! This node's network coordinate. Each ack carries its sender's coordinate, so every probe is a measurement, and no
//! node needs permission to read another one in the catalog.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use tribune_core::coordinate::Coordinate;

use super::{BODY_BYTES_MAX, GossipEngine};
use crate::member::MemberKey;
use crate::wire::{GossipBroadcast, encode_message};

/// Maximum magnitude of a part of another member's coordinate, in seconds. No network is that slow, and one measurement
/// against such a coordinate would move this node's far from all others.
const COMPONENT_SECONDS_MAX: f64 = 10.0;

impl GossipEngine {
    /// Adds this node's coordinate to an ack as its last broadcast, unless the packet is too full.
    pub(super) fn append_coordinate(&self, ack: Bytes) -> Bytes {
        let item = encode_message(&GossipBroadcast::Coordinate(self.coordinate.coordinate()));
        let length = (item.len() as u16).to_be_bytes();
        if ack.len() + length.len() + item.len() > BODY_BYTES_MAX {
            return ack;
        }
        [&ack[..], &length[..], &item[..]].concat().into()
    }

    /// Moves this node's coordinate after a probe of the member that reported `reported`.
    pub(super) fn update_coordinate(&mut self, key: MemberKey, reported: &Coordinate, round_trip: Duration) {
        if is_plausible(reported) {
            let name = self.member_name(key);
            let own = self.coordinate.record_round_trip(&name, reported, round_trip, self.rng.random());
            self.shared.coordinate.store(Some(Arc::new(own)));
        }
    }
}

/// A negative error estimate would give a measurement any weight.
fn is_plausible(coordinate: &Coordinate) -> bool {
    let mut parts = coordinate.vec.iter().chain([&coordinate.height, &coordinate.adjustment]);
    parts.all(|part| part.abs() <= COMPONENT_SECONDS_MAX)
        && (0.0..=Coordinate::unknown().error).contains(&coordinate.error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forged_coordinates_are_implausible() {
        let honest = Coordinate::at_distance(Duration::from_millis(300));
        assert!(is_plausible(&honest));
        assert!(!is_plausible(&Coordinate { error: -1.5, ..honest }));
        assert!(!is_plausible(&Coordinate { height: 1e30, ..honest }));
        assert!(!is_plausible(&Coordinate { vec: [f64::NAN; 8], ..honest }));
    }
}
