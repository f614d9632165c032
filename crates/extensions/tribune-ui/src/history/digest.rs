//! The recent changes of a whole datacenter, thinned out so that frequent changes do not displace rare ones.
//!
//! Applications write keys, sessions and tokens all the time, and a check may flap. The history page omits nothing.

use std::collections::HashMap;

use maud::{Html, html};
use tribune_api::history::PastChangeKind;

use super::{
    ChangeEntry, HistoryLine, PAGE_CHANGES, RECENT_LINES, REPEATS_MIN, change_list, link, more_link, read,
    repeated_list,
};
use crate::api::{ApiFailure, ApiSession};
use crate::page_request::PageRequest;

/// Number of changes of any kind that are read. An open page reads them again after each change.
const CHANGES_MAX: usize = 500;
/// Selects the changes that are also looked for beyond [`CHANGES_MAX`]. The time limit bounds the server's search.
const RARE_CHANGES: [(&str, &str); 2] = [("kind", "check,instance,node,leader,datacenter,config"), ("since", "1h")];
/// Maximum number of lines for one subject, for all routine changes together, and for the repeated ones.
const SHARE_LINES_MAX: usize = 3;

/// A selection of recent changes.
#[derive(Debug, Default)]
pub(crate) struct HistoryDigest {
    /// Newest first.
    listed: Vec<HistoryLine>,
    /// The newest change of each routine subject that changed often, with its number of changes, fewest first.
    repeated: Vec<(ChangeEntry, usize)>,
    /// Number of lines that were left out in favor of others.
    omitted: usize,
    /// Whether the history has older changes than those that were read.
    is_truncated: bool,
}

impl HistoryDigest {
    pub(crate) async fn load(api: &ApiSession) -> Result<Self, ApiFailure> {
        let mut page = read(api, CHANGES_MAX, &[]).await?;
        // If this read fails, the list merely ends sooner.
        if let Some(older) = &page.older
            && let Ok(rare) =
                read(api, PAGE_CHANGES, &[&RARE_CHANGES[..], &[("before", older.as_str())]].concat()).await
        {
            page.changes.extend(rare.changes);
        }
        // After a mass registration, reading on for every service would take thousands of changes for a few lines.
        let listed = Self::select(page.lines()).listed;
        page.complete_deployments_of(api, listed.iter().map(|line| line.newest().service.as_str()).collect()).await;
        Ok(Self { is_truncated: page.older.is_some(), ..Self::select(page.lines()) })
    }

    /// Selects from lines that are ordered newest first.
    fn select(lines: Vec<HistoryLine>) -> Self {
        let subjects: Vec<_> = lines.iter().map(|line| line.newest().subject_id()).collect();
        let mut totals: HashMap<_, usize> = HashMap::new();
        for subject in &subjects {
            *totals.entry(subject).or_default() += 1;
        }

        let mut digest = Self::default();
        let mut seen: HashMap<_, usize> = HashMap::new();
        let mut routine_lines = 0;
        for (line, subject) in lines.into_iter().zip(&subjects) {
            let change = line.newest();
            let total = totals[subject];
            let position = seen.entry(subject).or_default();
            *position += 1;
            let is_routine = change.kind == PastChangeKind::Key
                || change.kind == PastChangeKind::Session
                || change.object == "token";
            let has_had_its_share = *position > SHARE_LINES_MAX || (is_routine && routine_lines == SHARE_LINES_MAX);
            if is_routine && total >= REPEATS_MIN {
                if *position == 1 {
                    digest.repeated.push((change.clone(), total));
                }
            } else if has_had_its_share || digest.listed.len() == RECENT_LINES {
                digest.omitted += 1;
            } else {
                routine_lines += usize::from(is_routine);
                digest.listed.push(line);
            }
        }

        digest.repeated.sort_by_key(|(_, count)| *count);
        digest.omitted += digest.repeated.iter().skip(SHARE_LINES_MAX).map(|(_, count)| count).sum::<usize>();
        digest.repeated.truncate(SHARE_LINES_MAX);
        digest
    }

    pub(crate) fn render(&self, request: &PageRequest) -> Html {
        html! {
            @if self.listed.is_empty() && self.repeated.is_empty() { p.note { "No recent changes are visible." } }
            @if !self.listed.is_empty() { (change_list(request, &self.listed)) }
            @if !self.repeated.is_empty() { (repeated_list(request, &self.repeated, !self.is_truncated)) }
            @if self.omitted > 0 || self.is_truncated {
                p.note { (more_link(&link(request, &[]), self.omitted, !self.is_truncated)) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_kind_of_churn_displaces_a_rare_change() {
        // The kind, its number of distinct subjects, and the expected numbers of listed and repeated lines.
        for (kind, subjects, expected) in [
            (PastChangeKind::Key, 1, (1, 1)),
            (PastChangeKind::Key, 20, (1, 3)),
            (PastChangeKind::Key, 200, (4, 0)),
            (PastChangeKind::Session, 1, (1, 1)),
            (PastChangeKind::Check, 1, (4, 0)),
        ] {
            let churn = |number: usize| ChangeEntry {
                kind: kind.clone(),
                key: (number % subjects).to_string(),
                session: number.to_string(),
                ..ChangeEntry::default()
            };
            let mut changes: Vec<_> = (0..200).map(churn).collect();
            changes.push(ChangeEntry { kind: PastChangeKind::Leader, ..ChangeEntry::default() });

            let digest = HistoryDigest::select(changes.iter().map(HistoryLine::single).collect());
            assert_eq!((digest.listed.len(), digest.repeated.len()), expected, "{kind}, {subjects}");
            assert_eq!(digest.listed.last().unwrap().newest().kind, PastChangeKind::Leader);
        }
    }
}
