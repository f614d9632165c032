//! Says that ACLs hide a part of a list, so that the rest does not pass for all of it.

use maud::{Html, html};

use super::WAIT_MAX;
use crate::components::counted;
use crate::page_request::PageRequest;
use crate::session::Reader;

/// Whether ACLs hide entries of a list from the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HiddenEntries {
    None,
    /// The user's rules do not cover every name, and the API does not say whether one of the others exists.
    Possible,
    Certain,
}

impl HiddenEntries {
    /// Interprets the mark of a response. `resources` are those whose rules apply to the list, such as `node`.
    pub(crate) async fn find(request: &PageRequest, is_filtered: bool, resources: &[&str]) -> Self {
        if is_filtered {
            return Self::Certain;
        }
        // The API marks the responses of every user but the anonymous one, for whom only the rules are known.
        let own = request.own_api();
        if own.token.is_some() || !matches!(Reader::find(&own).await, Reader::Anonymous) {
            return Self::None;
        }
        for resource in resources {
            let decisions = own.within(WAIT_MAX, own.decide(resource, &[""], "read")).await.unwrap_or_default();
            if !decisions.iter().any(|decision| decision.allow) {
                return Self::Possible;
            }
        }
        Self::None
    }

    /// Returns whether the list may be incomplete.
    pub(crate) fn any(self) -> bool {
        self != Self::None
    }

    /// Formats the length of the list. If it may be incomplete, the noun is preceded by "visible".
    pub(crate) fn count(self, count: usize, one: &str, many: &str) -> String {
        if self.any() {
            return counted(count, &format!("visible {one}"), &format!("visible {many}"));
        }
        counted(count, one, many)
    }

    /// Renders a notice about hidden `entries`, a plural noun. `remedy` names the permission that would show them.
    pub(crate) fn notice(self, entries: &str, remedy: Html) -> Html {
        let verb = match self {
            Self::None => return html! {},
            Self::Possible => "may be",
            Self::Certain => "are",
        };
        html! { p.notice { strong { "Some " (entries) " " (verb) " hidden from your token." } " " (remedy) } }
    }

    /// Renders the notice for a list that depends on the rules for both services and nodes.
    pub(crate) fn catalog_notice(self, entries: &str) -> Html {
        let remedy = html! {
            "It needs " code { "service:read" } " to see a service, " code { "node:read" }
            " to see a node, and both to see or count an instance."
        };
        self.notice(entries, remedy)
    }
}
