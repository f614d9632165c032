//! Places the response to a link call relative to the changes that the link already has.
//!
//! Calls overlap. By the time of a response, the link's position may have been reset, or have moved to another server
//! or past that response.

use super::message::{LinkCursor, LinkUpdate};

/// How the reports in an update relate to those of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReportOrder {
    /// The link has later changes of the same process.
    Outdated,
    /// They are the changes after a position that the link does not have, so those in between would be missed.
    Gap,
    /// They include all changes after the link's position.
    Continues,
    /// They are complete and replace those of the link, because the request had no position in the sender's changes.
    Restarts,
}

impl ReportOrder {
    /// Classifies the response to a request for the changes after `requested`, for a link that is now at `held`.
    pub(super) fn of(update: &LinkUpdate, requested: Option<LinkCursor>, held: Option<LinkCursor>) -> Self {
        let held = update.position_of(held);
        if let Some(held) = held
            && update.position_of(update.cursor).is_some_and(|new| new < held)
        {
            return Self::Outdated;
        }
        match update.position_of(requested) {
            Some(requested) if held.is_none_or(|held| held < requested) => Self::Gap,
            Some(_) => Self::Continues,
            None => Self::Restarts,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ReportOrder::{Continues, Gap, Outdated, Restarts};
    use super::*;

    #[test]
    fn order_follows_from_the_three_cursors() {
        let sender = |sequence: u64| Some(LinkCursor(1, sequence));
        let other_process = |sequence: u64| Some(LinkCursor(2, sequence));
        for (requested, held, cursor, expected) in [
            (sender(3), sender(3), sender(5), Continues),
            (sender(3), sender(4), sender(5), Continues),
            (sender(3), sender(5), sender(5), Continues),
            (sender(3), sender(6), sender(5), Outdated),
            (None, sender(6), sender(5), Outdated),
            (sender(3), sender(2), sender(5), Gap),
            (sender(3), None, sender(5), Gap),
            (sender(3), other_process(4), sender(5), Gap),
            (None, None, sender(5), Restarts),
            (None, sender(5), sender(5), Restarts),
            (other_process(9), other_process(9), sender(5), Restarts),
            (sender(3), sender(3), None, Restarts),
        ] {
            let update = LinkUpdate { cursor, ..LinkUpdate::default() };
            assert_eq!(ReportOrder::of(&update, requested, held), expected, "{requested:?} {held:?} {cursor:?}");
        }
    }
}
