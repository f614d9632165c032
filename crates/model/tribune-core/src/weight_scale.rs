//! Whole weights for instances that were registered with fractional ones, as Nacos allows.
//!
//! The catalog has such a weight rounded up, and the exact one in the metadata. Multiplying it at registration would
//! starve the instances of the same service that came through Consul's API, so each answer scales all its weights.

use crate::model::ServiceInstance;

/// The metadata key with the exact weight of a Nacos instance.
pub const EXACT_WEIGHT_KEY: &str = "nacos-weight";

/// The greatest factor. The smallest weight that Nacos distinguishes is 0.01.
const FACTOR_MAX: u16 = 100;

/// The factor by which all weights of one answer are multiplied: 1, 10 or 100.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WeightScale(u16);

impl WeightScale {
    /// Leaves the weights as they were registered.
    pub(crate) const ONE: Self = Self(1);

    /// Returns [`Self::ONE`] if all weights are whole, or else the greatest factor with which they fit into 16 bits.
    pub(crate) fn of<'a>(instances: impl IntoIterator<Item = &'a ServiceInstance>) -> Self {
        let mut factor = 1;
        let mut heaviest = 0;
        for instance in instances {
            heaviest = heaviest.max(instance.weights.passing).max(instance.weights.warning);
            if fractional_weight(instance).is_some() {
                factor = FACTOR_MAX;
            }
        }
        while heaviest.checked_mul(factor).is_none() {
            factor /= 10;
        }
        Self(factor)
    }

    /// Scales `weight`, which is the instance's weight in the catalog for its present health. Only 0 becomes 0.
    pub(crate) fn apply(self, instance: &ServiceInstance, weight: u16) -> u16 {
        if self == Self::ONE || weight == 0 {
            return weight;
        }
        let exact = fractional_weight(instance).unwrap_or(f64::from(weight));
        ((exact * f64::from(self.0)).round() as u16).max(1)
    }

    /// Converts a weight of the scale `from`, which must not be greater, to this one. Saturates at 65,535.
    pub(crate) fn convert(self, weight: u16, from: Self) -> u16 {
        weight.saturating_mul(self.0 / from.0)
    }
}

/// Returns the exact weight if it is not whole.
fn fractional_weight(instance: &ServiceInstance) -> Option<f64> {
    let exact: f64 = instance.meta.get(EXACT_WEIGHT_KEY)?.parse().ok()?;
    // The metadata is outdated if somebody has since set other weights through Consul's API.
    let is_current = [instance.weights.passing, instance.weights.warning].map(f64::from) == [exact.ceil(); 2];
    if is_current && exact.fract() > 0.0 { Some(exact) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{InstanceId, ServiceName};
    use crate::model::ServiceWeights;

    /// Takes the exact weight in the metadata and the weight in the catalog of each instance.
    #[track_caller]
    fn check(weights: &[(&str, u16)], expected: &[u16]) {
        let instance = |&(exact, weight): &(&str, u16)| ServiceInstance {
            meta: [(EXACT_WEIGHT_KEY.into(), exact.into())].into_iter().collect(),
            weights: ServiceWeights { passing: weight, warning: weight },
            ..ServiceInstance::new(InstanceId::new("web").unwrap(), ServiceName::new("web").unwrap())
        };
        let instances: Vec<_> = weights.iter().map(instance).collect();
        let scale = WeightScale::of(&instances);
        let scaled: Vec<_> = instances.iter().map(|instance| scale.apply(instance, instance.weights.passing)).collect();
        assert_eq!(scaled, expected);
    }

    #[test]
    fn fractions_keep_their_ratio_to_each_other_and_to_whole_weights() {
        check(&[("0.9", 1), ("0.1", 1), ("", 2), ("0.001", 1)], &[90, 10, 200, 1]);
        check(&[("0.5", 1), ("1000", 1000)], &[5, 10_000]);
        check(&[("0.5", 1), ("", 65_535)], &[1, 65_535]);
    }

    #[test]
    fn whole_outdated_and_invalid_weights_are_not_scaled() {
        check(&[("3", 3), ("0.5", 7), ("NaN", 1), ("-0.5", 0), ("0", 1)], &[3, 7, 1, 0, 1]);
    }
}
