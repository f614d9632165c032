//! Jitter that spreads the work of different nodes, and of one node's checks, over time.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tribune_core::NodeName;

/// A source of jitter. It is seeded with the node name, which is unique within a datacenter, so each node has a
/// distinct, reproducible sequence.
#[derive(Debug)]
pub(crate) struct NodeJitter(StdRng);

impl NodeJitter {
    pub(crate) fn for_node(node: &NodeName) -> Self {
        let mut hasher = DefaultHasher::new();
        node.folded().hash(&mut hasher);
        Self(StdRng::seed_from_u64(hasher.finish()))
    }

    /// Returns a random duration between zero and `span`.
    pub(crate) fn random_part(&mut self, span: Duration) -> Duration {
        span.mul_f64(self.0.random::<f64>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_is_deterministic_per_node() {
        let minute = Duration::from_secs(60);
        let draws = |name: &str| {
            let mut jitter = NodeJitter::for_node(&NodeName::new(name).unwrap());
            [(); 3].map(|()| jitter.random_part(minute))
        };
        let [first, second, _] = draws("web-1");
        assert!(first != second && first < minute && second < minute);
        assert_eq!(draws("web-1"), draws("Web-1"));
        assert_ne!(draws("web-1"), draws("web-2"));
    }
}
