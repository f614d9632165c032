//! The network coordinates of the catalog's nodes.

use super::State;
use super::catalog::StateChange;
use super::topic::Topic;
use crate::coordinate::{Coordinate, NodeCoordinate};
use crate::ids::FoldedName;

impl StateChange<'_> {
    /// Writes the coordinates of nodes. Nodes that the catalog does not have are skipped: they may have been removed in
    /// the meantime.
    pub(super) fn put_coordinates(&mut self, placed: &[NodeCoordinate]) {
        for placed in placed.iter().filter(|placed| placed.coordinate.is_valid()) {
            let key = placed.node.folded();
            if !self.state.nodes.contains_key(&key) {
                continue;
            }
            let old = self.state.coordinates.insert(key, placed.coordinate);
            if old != Some(placed.coordinate) {
                self.touched.insert(Topic::Coordinates);
            }
        }
    }

    /// Removes the coordinate of a removed node.
    pub(super) fn forget_coordinate(&mut self, node: &FoldedName) {
        if self.state.coordinates.remove(node).is_some() {
            self.touched.insert(Topic::Coordinates);
        }
    }
}

impl State {
    /// The coordinate of a node, by its folded name, if known.
    pub fn coordinate(&self, node: &str) -> Option<&Coordinate> {
        self.coordinates.get(node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authority::Authority;
    use crate::command::{Command, CommandOutcome, Deregistration, DeregistrationTarget, Registration};
    use crate::ids::{Index, NodeName};
    use crate::model::Node;

    fn name(text: &str) -> NodeName {
        NodeName::new(text).unwrap()
    }

    fn put(node: &str, height: f64) -> Command {
        let coordinate = Coordinate { height, ..Coordinate::unknown() };
        Command::PutCoordinates(vec![NodeCoordinate { node: name(node), coordinate }])
    }

    #[test]
    fn coordinates_exist_only_for_registered_nodes() {
        let mut state = State::default();
        let node = Node::new(name("A"), "10.0.0.1");
        state.apply(Index(1), &Command::from(Registration::new(node)));

        let catalog = state.index_of(&Topic::Catalog);
        assert_eq!(state.apply(Index(2), &put("b", 0.1)).outcome, CommandOutcome::Unchanged);
        assert_eq!(state.apply(Index(3), &put("a", 0.1)).touched, [Topic::Coordinates]);
        assert_eq!(state.apply(Index(4), &put("a", 0.1)).outcome, CommandOutcome::Unchanged);
        assert_eq!(state.apply(Index(5), &put("a", f64::NAN)).outcome, CommandOutcome::Unchanged);
        assert_eq!(state.index_of(&Topic::Coordinates), Index(3));
        assert_eq!(state.index_of(&Topic::Catalog), catalog);
        assert_eq!(state.coordinate("a").unwrap().height, 0.1);

        let slice =
            State::from_records(state.view(&Authority::Unrestricted).slice(&Topic::Node(name("a").folded()))).unwrap();
        assert_eq!(slice.coordinate("a"), state.coordinate("a"));
        assert_eq!(State::from_records(state.records()).unwrap(), state);
        let gone = Deregistration { node: name("a"), target: DeregistrationTarget::Node };
        assert!(state.apply(Index(6), &Command::Deregister(gone)).touched.contains(&Topic::Coordinates));
        assert_eq!(state.coordinate("a"), None);
    }
}
