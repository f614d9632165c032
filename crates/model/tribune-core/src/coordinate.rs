//! Network coordinates (Vivaldi), as in Consul: the distance of two coordinates estimates the round trip time between
//! their nodes. Each node moves its own coordinate with every measurement.
//!
//! All values are seconds. A coordinate is a point, a height above it (the latency of the node's own access link, which
//! is part of every round trip) and an adjustment for what the geometry cannot explain.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

use crate::ids::NodeName;
use crate::split_mix::SplitMix64;

/// Dimensions of the space.
pub const DIMENSIONS: usize = 8;

/// The initial and maximum error estimate.
const ERROR_MAX: f64 = 1.5;
/// Maximum weight of one measurement in the error estimate.
const ERROR_SHARE: f64 = 0.25;
/// Maximum weight of one measurement in the position.
const POSITION_SHARE: f64 = 0.25;
/// Minimum height.
const HEIGHT_MIN: f64 = 10.0e-6;
/// Lengths up to this count as zero.
const ZERO_THRESHOLD: f64 = 1.0e-6;
/// Number of measurements averaged for the adjustment.
const ADJUSTMENT_SAMPLES: usize = 20;
/// Window size of the per-peer median latency filter.
const LATENCY_SAMPLES: usize = 3;
/// How strongly all coordinates are drawn to the origin, so that they do not drift away together.
const GRAVITY: f64 = 150.0;
/// Longer round trips are ignored.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(10);
/// Maximum number of peers whose measurements are retained.
const PEERS_MAX: usize = 1024;

/// The network coordinate of a node. Equality is bitwise.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Coordinate {
    /// The point.
    pub vec: [f64; DIMENSIONS],
    /// The error estimate; lower is better.
    pub error: f64,
    /// The adjustment, possibly negative.
    pub adjustment: f64,
    /// Height above the point.
    pub height: f64,
}

/// A node and its coordinate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCoordinate {
    /// The node.
    pub node: NodeName,
    /// The node's network coordinate.
    pub coordinate: Coordinate,
}

impl Coordinate {
    /// The coordinate of a node without measurements.
    pub fn unknown() -> Self {
        Self { vec: [0.0; DIMENSIONS], error: ERROR_MAX, adjustment: 0.0, height: HEIGHT_MIN }
    }

    /// Returns a coordinate at the given distance from the origin, which is the best estimate available to a single
    /// observer.
    pub fn at_distance(round_trip: Duration) -> Self {
        let height = (round_trip.as_secs_f64() - HEIGHT_MIN).max(HEIGHT_MIN);
        Self { height, ..Self::unknown() }
    }

    /// Whether all values are finite.
    pub fn is_valid(&self) -> bool {
        self.components().all(f64::is_finite)
    }

    /// The estimated round trip time between two nodes.
    pub fn distance_to(&self, other: &Self) -> Duration {
        let seconds = self.seconds_to(other);
        Duration::try_from_secs_f64(seconds).unwrap_or(ROUND_TRIP_MAX)
    }

    fn seconds_to(&self, other: &Self) -> f64 {
        let plain = self.raw_seconds_to(other);
        let corrected = plain + self.adjustment + other.adjustment;
        if corrected > 0.0 { corrected } else { plain }
    }

    fn raw_seconds_to(&self, other: &Self) -> f64 {
        magnitude(&difference(&self.vec, &other.vec)) + self.height + other.height
    }

    fn components(&self) -> impl Iterator<Item = f64> + '_ {
        self.vec.iter().copied().chain([self.error, self.adjustment, self.height])
    }

    /// Moves the coordinate away from another, or towards it when the force is negative.
    fn apply_force(&mut self, force: f64, from: &Self, seed: u64) {
        let offset = difference(&self.vec, &from.vec);
        let length = magnitude(&offset);
        let direction = if length > ZERO_THRESHOLD { offset.map(|part| part / length) } else { random_direction(seed) };
        for (part, component) in self.vec.iter_mut().zip(direction) {
            *part += component * force;
        }
        if length > ZERO_THRESHOLD {
            self.height = ((self.height + from.height) * force / length + self.height).max(HEIGHT_MIN);
        }
    }
}

impl PartialEq for Coordinate {
    fn eq(&self, other: &Self) -> bool {
        self.components().map(f64::to_bits).eq(other.components().map(f64::to_bits))
    }
}

impl Eq for Coordinate {}

/// Sorts by distance, nearest first and items without a coordinate last. Computes each distance once.
pub fn sort_by_distance<'a, T>(from: &Coordinate, items: &mut Vec<T>, locate: impl Fn(&T) -> Option<&'a Coordinate>) {
    let seconds = |item: &T| locate(item).map_or(f64::INFINITY, |coordinate| from.seconds_to(coordinate));
    let mut by_distance: Vec<(f64, T)> = items.drain(..).map(|item| (seconds(&item), item)).collect();
    by_distance.sort_by(|(a, _), (b, _)| a.total_cmp(b));
    items.extend(by_distance.into_iter().map(|(_, item)| item));
}

/// Estimates a node's own coordinate from its measurements.
#[derive(Debug, Clone)]
pub struct CoordinateEstimator {
    coordinate: Coordinate,
    adjustments: [f64; ADJUSTMENT_SAMPLES],
    next_adjustment: usize,
    latencies: BTreeMap<SmolStr, Vec<f64>>,
}

impl Default for CoordinateEstimator {
    fn default() -> Self {
        Self::starting_at(Coordinate::unknown())
    }
}

impl CoordinateEstimator {
    /// Continues from an earlier coordinate.
    pub fn starting_at(coordinate: Coordinate) -> Self {
        Self { coordinate, adjustments: [0.0; ADJUSTMENT_SAMPLES], next_adjustment: 0, latencies: BTreeMap::new() }
    }

    /// The node's coordinate.
    pub fn coordinate(&self) -> Coordinate {
        self.coordinate
    }

    /// Updates the coordinate from a round trip to a peer and returns the result. `seed` is a random seed that picks
    /// the direction when both nodes have the same coordinate.
    pub fn record_round_trip(
        &mut self,
        peer: &str,
        peer_coordinate: &Coordinate,
        round_trip: Duration,
        seed: u64,
    ) -> Coordinate {
        if peer_coordinate.is_valid() && round_trip <= ROUND_TRIP_MAX {
            let seconds = self.filter_latency(peer, round_trip.as_secs_f64());
            self.update_position(peer_coordinate, seconds, seed);
            self.update_adjustment(peer_coordinate, seconds);
            self.update_gravity(seed);
            if !self.coordinate.is_valid() {
                *self = Self::default();
            }
        }
        self.coordinate
    }

    /// Drops the measurements of peers that are gone.
    pub fn retain_peers(&mut self, keep: impl Fn(&str) -> bool) {
        self.latencies.retain(|peer, _| keep(peer));
    }

    /// The median of the last measurements of this peer.
    fn filter_latency(&mut self, peer: &str, seconds: f64) -> f64 {
        if !self.latencies.contains_key(peer) && self.latencies.len() >= PEERS_MAX {
            return seconds;
        }
        let latest = self.latencies.entry(peer.into()).or_default();
        latest.push(seconds);
        if latest.len() > LATENCY_SAMPLES {
            latest.remove(0);
        }
        let mut sorted = latest.clone();
        sorted.sort_by(f64::total_cmp);
        sorted[sorted.len() / 2]
    }

    fn update_position(&mut self, peer: &Coordinate, seconds: f64, seed: u64) {
        let distance = self.coordinate.seconds_to(peer);
        let seconds = seconds.max(ZERO_THRESHOLD);
        let relative_error = (distance - seconds).abs() / seconds;
        let weight = self.coordinate.error / (self.coordinate.error + peer.error).max(ZERO_THRESHOLD);
        let share = ERROR_SHARE * weight;
        self.coordinate.error = (share * relative_error + self.coordinate.error * (1.0 - share)).min(ERROR_MAX);
        self.coordinate.apply_force(POSITION_SHARE * weight * (seconds - distance), peer, seed);
    }

    fn update_adjustment(&mut self, peer: &Coordinate, seconds: f64) {
        self.adjustments[self.next_adjustment] = seconds - self.coordinate.raw_seconds_to(peer);
        self.next_adjustment = (self.next_adjustment + 1) % ADJUSTMENT_SAMPLES;
        self.coordinate.adjustment = self.adjustments.iter().sum::<f64>() / (2.0 * ADJUSTMENT_SAMPLES as f64);
    }

    fn update_gravity(&mut self, seed: u64) {
        let origin = Coordinate::unknown();
        let distance = origin.seconds_to(&self.coordinate);
        self.coordinate.apply_force(-(distance / GRAVITY).powi(2), &origin, seed);
    }
}

fn difference(a: &[f64; DIMENSIONS], b: &[f64; DIMENSIONS]) -> [f64; DIMENSIONS] {
    std::array::from_fn(|at| a[at] - b[at])
}

fn magnitude(vec: &[f64; DIMENSIONS]) -> f64 {
    vec.iter().map(|part| part * part).sum::<f64>().sqrt()
}

/// A random direction, drawn from a seed.
fn random_direction(seed: u64) -> [f64; DIMENSIONS] {
    let mut random = SplitMix64(seed);
    let drawn: [f64; DIMENSIONS] =
        std::array::from_fn(|_| f64::from((random.next_u64() >> 32) as u32) / f64::from(u32::MAX) - 0.5);
    let length = magnitude(&drawn);
    if length > ZERO_THRESHOLD {
        drawn.map(|part| part / length)
    } else {
        std::array::from_fn(|at| f64::from(u8::from(at == 0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn coordinate_at(first: f64, height: f64, adjustment: f64) -> Coordinate {
        let mut coordinate = Coordinate { height, adjustment, ..Coordinate::unknown() };
        coordinate.vec[0] = first;
        coordinate
    }

    #[test]
    fn distance_includes_heights_and_adjustments() {
        let a = coordinate_at(0.010, 0.001, 0.0);
        let b = coordinate_at(-0.020, 0.002, 0.0);
        assert_eq!(a.distance_to(&b).as_micros(), 33_000);
        let a = coordinate_at(0.010, 0.001, 0.002);
        let b = coordinate_at(-0.020, 0.002, -0.005);
        assert_eq!(a.distance_to(&b).as_micros(), 30_000);
        // An adjustment that would make the distance negative is left out.
        let a = coordinate_at(0.010, 0.001, -1.0);
        assert_eq!(a.distance_to(&b).as_micros(), 33_000);
        let node = Coordinate::unknown();
        assert_eq!(node.distance_to(&node).as_micros(), 20);
        let far = Coordinate::at_distance(Duration::from_millis(40));
        assert_eq!(far.distance_to(&node).as_micros(), 40_000);
    }

    /// Nodes on a line, in two groups. Each repeatedly measures its round trip to all others.
    #[test]
    fn coordinates_converge_to_measured_round_trips() {
        let positions = [0.0, 0.001, 0.002, 0.050, 0.051];
        let round_trip = |a: usize, b: usize| Duration::from_secs_f64(f64::abs(positions[a] - positions[b]) + 0.000_5);
        let mut nodes: Vec<CoordinateEstimator> = positions.iter().map(|_| CoordinateEstimator::default()).collect();
        for round in 0..400 {
            for a in 0..nodes.len() {
                for b in (0..nodes.len()).filter(|&b| b != a) {
                    let peer = nodes[b].coordinate();
                    let seed = (round * 31 + a * 7 + b) as u64;
                    nodes[a].record_round_trip(&b.to_string(), &peer, round_trip(a, b), seed);
                }
            }
        }

        for a in 0..nodes.len() {
            for b in (0..nodes.len()).filter(|&b| b != a) {
                let estimated = nodes[a].coordinate().distance_to(&nodes[b].coordinate()).as_secs_f64();
                let real = round_trip(a, b).as_secs_f64();
                assert!((estimated - real).abs() < 0.2 * real + 0.001, "{a}-{b}: {estimated} for {real}");
            }
        }

        let from = nodes[0].coordinate();
        let near = nodes[1].coordinate();
        let far = nodes[3].coordinate();
        let mut sorted = vec![None, Some(&far), Some(&near)];
        sort_by_distance(&from, &mut sorted, |coordinate| *coordinate);
        assert_eq!(sorted, [Some(&near), Some(&far), None]);
    }

    #[test]
    fn invalid_samples_are_ignored() {
        let mut node = CoordinateEstimator::default();
        let broken = coordinate_at(f64::NAN, 0.0, 0.0);
        assert_eq!(node.record_round_trip("p", &broken, Duration::from_millis(5), 1), Coordinate::unknown());
        let peer = Coordinate::unknown();
        assert_eq!(node.record_round_trip("p", &peer, Duration::from_secs(11), 1), Coordinate::unknown());
        assert_eq!(broken, broken);
        // Two nodes with the same coordinate are moved apart.
        let moved = node.record_round_trip("p", &peer, Duration::from_millis(5), 1);
        assert!(moved.is_valid() && moved != Coordinate::unknown());
        for _ in 0..1000 {
            let far = coordinate_at(1e300, 1e300, 0.0);
            assert!(node.record_round_trip("q", &far, Duration::from_millis(5), 3).is_valid());
        }
    }
}
