//! The state timeline of a service or node: one row per instance, colored by status, with marks for changes.

mod replay;

use std::collections::BTreeSet;
use std::ops::Range;

use jiff::{SignedDuration, Timestamp};
use maud::{Html, html};
use tribune_api::health::HealthEntry;
use tribune_api::history::PastChangeKind;

use self::replay::{InstanceState, StateRow};
use crate::api::ApiFailure;
use crate::components::{choice, counted, grouped, panel, unavailable};
use crate::history::{self, ChangeEntry, PastChanges};
use crate::page_request::PageRequest;

/// The time ranges on offer, as the API spells them, with their labels and lengths in minutes.
const RANGES: [(&str, &str, i64); 5] =
    [("15m", "15 min", 15), ("1h", "1 h", 60), ("6h", "6 h", 360), ("24h", "24 h", 1440), ("72h", "3 d", 4320)];
/// Maximum number of rows for current instances, and for former ones. Links lead to the others.
const ROWS_MAX: usize = 40;
/// Maximum number of changes that a timeline is built from. Earlier times are shown as unknown.
const CHANGES_MAX: usize = 1000;
/// Maximum number of marks per row. The newest changes are marked.
const MARKS_MAX: usize = 12;
/// Number of labels on the time axis.
const TICKS: i32 = 5;

/// The changes of a service or node, and the time range to draw.
pub(crate) struct StateTimeline {
    /// The changes, newest first, including those before the range.
    pub(crate) page: Result<PastChanges, ApiFailure>,
    range: &'static str,
    start: Timestamp,
}

/// The rows of a list that are drawn.
struct RowWindow {
    /// The query parameter with the number of rows to skip.
    parameter: &'static str,
    range: Range<usize>,
    all: usize,
}

impl StateTimeline {
    /// Loads the changes of a service, and the node-level changes of its current and former nodes.
    pub(crate) async fn of_service(
        request: &PageRequest,
        instances: &[HealthEntry],
        failing_since: Option<Timestamp>,
    ) -> Self {
        let load = async {
            let mut page = history::read_for_section(&request.api, CHANGES_MAX, &[("service", request.name())]).await?;
            let shown = &instances[RowWindow::of(request, "rows", instances.len()).range];
            let mut nodes: BTreeSet<_> = shown.iter().map(|it| it.node.node.as_str()).collect();
            for change in page.changes.iter().filter(|change| !change.node.is_empty()) {
                if nodes.len() < 2 * ROWS_MAX {
                    nodes.insert(&change.node);
                }
            }

            if nodes.is_empty() {
                return Ok(page);
            }

            let mut filters = vec![("kind", "check,node"), ("node-level", "")];
            filters.extend(nodes.into_iter().map(|node| ("node", node)));
            let of_nodes = history::read(&request.api, CHANGES_MAX, &filters).await?;
            page.retained_since = complete_since(&page).max(complete_since(&of_nodes));
            page.older = page.older.or(of_nodes.older);
            let is_relevant = |change: &ChangeEntry| change.service.is_empty() && !change.node.is_empty();
            page.changes.extend(of_nodes.changes.into_iter().filter(is_relevant));
            page.changes.sort_by_key(|change| std::cmp::Reverse((change.time, change.index)));
            Ok(page)
        };
        Self::new(request, load.await, failing_since)
    }

    /// Loads the changes on a node.
    pub(crate) async fn of_node(request: &PageRequest, failing_since: Option<Timestamp>) -> Self {
        let page = history::read_for_section(&request.api, CHANGES_MAX, &[("node", request.name())]).await;
        Self::new(request, page, failing_since)
    }

    /// Uses the requested range, or else the shortest one that shows the start of the current failure.
    fn new(request: &PageRequest, page: Result<PastChanges, ApiFailure>, failing_since: Option<Timestamp>) -> Self {
        let start_of = |minutes| request.now - SignedDuration::from_mins(minutes);
        let requested = RANGES.iter().find(|(name, ..)| request.query.get("range") == Some(name));
        let fitting = RANGES.iter().find(|(.., minutes)| failing_since.is_none_or(|since| start_of(*minutes) < since));
        let (range, _, minutes) = requested.or(fitting).unwrap_or(&RANGES[RANGES.len() - 1]);
        Self { page, range, start: start_of(*minutes) }
    }

    /// Drops the changes that matter only for drawing the timeline of a service.
    pub(crate) fn into_service_history(self) -> Result<PastChanges, ApiFailure> {
        let mut page = self.page?;
        page.changes.retain(|change| {
            !change.service.is_empty() || change.kind == PastChangeKind::Gap || change.affects_whole_node()
        });
        Ok(page)
    }

    /// Returns whether the history has yet to record the write at `index`, so that the page should be loaded again.
    pub(crate) fn lags_behind(&self, index: u64) -> bool {
        self.page.as_ref().is_ok_and(|page| !page.has_reached(index))
    }

    /// Renders the timeline. `suspects` are the changes before a failure, newest first, which get a row of their own.
    pub(crate) fn section(&self, request: &PageRequest, instances: &[HealthEntry], suspects: &[ChangeEntry]) -> Html {
        let ranges = choice(request, "Time range", "range", self.range, &RANGES.map(|(name, label, _)| (name, label)));
        let body = self.page.as_ref().map_or_else(unavailable, |page| self.chart(request, page, instances, suspects));
        panel("Timeline", ranges, body)
    }

    fn chart(
        &self,
        request: &PageRequest,
        page: &PastChanges,
        instances: &[HealthEntry],
        suspects: &[ChangeEntry],
    ) -> Html {
        let known_since = complete_since(page).unwrap_or(self.start).max(self.start);
        let row = |node, id, current| StateRow::replay(node, id, current, page).clipped(self.start, known_since);
        let window = RowWindow::of(request, "rows", instances.len());
        let is_current = |node: &str, id: &str| instances.iter().any(|it| it.node.node == node && it.service.id == id);
        let in_range = page.changes.iter().filter(|change| change.time >= Some(known_since));
        let former = in_range.filter(|it| !it.service_id.is_empty() && !is_current(&it.node, &it.service_id));
        let former: BTreeSet<_> = former.map(|change| (change.service_id.as_str(), change.node.as_str())).collect();
        let rows: Vec<_> = former.iter().map(|(id, node)| row(node, id, None)).collect();
        let former_window = RowWindow::of(request, "former", former.len());
        let has_all_former = page.older.is_none() || known_since == self.start;

        html! {
            div #timeline.timeline {
                @for instance in &instances[window.range.clone()] {
                    @let id = &instance.service.id;
                    @let node = &instance.node.node;
                    (self.instance_row(request, page, node, id, &row(node, id, Some(instance))))
                }
                (window.links(request))
                @if !rows.is_empty() {
                    details open[former_window.range.start > 0] {
                        summary.row {
                            span { @if !has_all_former { "At least " } (counted(former.len(), "former instance", "former instances")) }
                            (self.bar(request, &StateRow::merge(rows.iter()), html! {}))
                        }
                        @for ((id, node), row) in former.iter().zip(&rows).skip(former_window.range.start).take(ROWS_MAX) {
                            (self.instance_row(request, page, node, id, row))
                        }
                        (former_window.links(request))
                    }
                }
                @if suspects.iter().any(|change| change.time >= Some(self.start)) {
                    div.row {
                        span { "Changes" small.muted { "before the failure" } }
                        svg.states role="img" aria-label="Times of the changes before the failure" { (self.marks(request, suspects.iter())) }
                    }
                }
                div.row.axis { span { "UTC" } div { @for tick in 0..TICKS { span { (self.tick_label(request, tick)) } } } }
            }
        }
    }

    /// Renders the states of an instance, with a mark for each change of its registration.
    fn instance_row(&self, request: &PageRequest, page: &PastChanges, node: &str, id: &str, row: &StateRow) -> Html {
        let own = page
            .changes
            .iter()
            .filter(|it| it.kind == PastChangeKind::Instance && it.node == node && it.service_id == id);
        let marks = self.marks(request, own);
        html! {
            div.row title={ (id) " on " (node) } { span { (id) " " small.muted { "on " (node) } } (self.bar(request, row, marks)) }
        }
    }

    /// Draws a mark for each of the changes, which are ordered newest first.
    fn marks<'a>(&self, request: &PageRequest, changes: impl Iterator<Item = &'a ChangeEntry>) -> Html {
        let in_range = changes.filter_map(|change| Some((change.time.filter(|time| *time >= self.start)?, change)));
        html! {
            @for (time, change) in in_range.take(MARKS_MAX) {
                @let x = format!("{:.2}%", self.percent(request, time));
                line.change x1=(x) x2=(x) y1="0" y2="100%" { title { (change.label()) " at " (time.strftime("%H:%M:%S")) } }
            }
        }
    }

    /// Returns the position of a time on the axis.
    fn percent(&self, request: &PageRequest, time: Timestamp) -> f64 {
        let length = request.now.duration_since(self.start);
        (time.duration_since(self.start).div_duration_f64(length) * 100.0).min(100.0)
    }

    fn tick_label(&self, request: &PageRequest, tick: i32) -> String {
        let length = request.now.duration_since(self.start);
        let format = if length > SignedDuration::from_hours(24) { "%a %H:%M" } else { "%H:%M" };
        (self.start + length * tick / (TICKS - 1)).strftime(format).to_string()
    }

    /// Draws the worst states last and with a minimum width, so that a short failure stays visible.
    fn bar(&self, request: &PageRequest, row: &StateRow, marks: Html) -> Html {
        const PERCENT_MIN: f64 = 0.4;
        let percent = |time: Timestamp| self.percent(request, time);
        let mut spans: Vec<_> = row.spans(request.now).filter(|(.., state)| *state != InstanceState::Absent).collect();
        let summary = spans
            .iter()
            .rev()
            .take(3)
            .map(|(from, _, it)| format!("{} from {}", it.status_text(), from.strftime("%H:%M:%S")));
        let summary = summary.collect::<Vec<_>>().join(", before that ");
        spans.sort_by_key(|(.., state)| *state);

        html! {
            svg.states role="img" aria-label=(summary) {
                @for (from, to, state) in spans {
                    @let width = (percent(to) - percent(from)).max(PERCENT_MIN);
                    rect.(state.class()) x=(format!("{:.2}%", percent(from).min(100.0 - width))) width=(format!("{width:.2}%")) {
                        title { (state.status_text()) " from " (from.strftime("%H:%M:%S")) " to " (to.strftime("%H:%M:%S")) }
                    }
                }
                (marks)
            }
        }
    }
}

impl RowWindow {
    fn of(request: &PageRequest, parameter: &'static str, all: usize) -> Self {
        let skipped = request.query.get(parameter).and_then(|skipped| skipped.parse::<usize>().ok()).unwrap_or(0);
        let start = skipped.min(all.saturating_sub(1)) / ROWS_MAX * ROWS_MAX;
        Self { parameter, range: start..all.min(start + ROWS_MAX), all }
    }

    /// Renders links to the rows before and after these, if there are any.
    fn links(&self, request: &PageRequest) -> Html {
        let Range { start, end } = self.range;
        let link = |skipped: usize| format!("{}#timeline", request.link_with(self.parameter, &skipped.to_string()));
        html! {
            @if self.all > ROWS_MAX {
                p.other-rows {
                    @if start > 0 { a href=(link(start - ROWS_MAX)) { (grouped(start)) " previous instances" } " " }
                    @if end < self.all { a href=(link(end)) { (counted(self.all - end, "more instance", "more instances")) } }
                }
            }
        }
    }
}

/// Returns the time since which a page has every change, or `None` if it has all that ever happened.
fn complete_since(page: &PastChanges) -> Option<Timestamp> {
    let gap = page.changes.iter().find(|change| change.kind == PastChangeKind::Gap).and_then(|gap| gap.time);
    let oldest =
        page.older.as_ref().map(|_| page.changes.last().and_then(|last| last.time).unwrap_or_else(Timestamp::now));
    gap.max(oldest).max(page.retained_since)
}
