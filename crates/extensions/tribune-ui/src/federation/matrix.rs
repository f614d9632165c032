//! The matrix of services by datacenters, problems first.

use std::cmp::Reverse;
use std::collections::HashMap;

use axum::response::Response;
use maud::{Html, html};
use tribune_api::duration_text::DurationPrecision::TwoUnits;
use tribune_api::duration_text::format_duration;

use super::datacenters::link_state;
use super::{DatacenterHealth, FederationState, map, round_trip_text};
use crate::components::{Condition, Pages, StatusCounts, choice, counted, filter_field, grouped, panel};
use crate::layout::{Content, Tab};
use crate::page_request::PageRequest;

/// Approximate number of cells per page, and the bounds of the resulting number of rows.
const PAGE_CELLS: usize = 1200;
const PAGE_ROWS: (usize, usize) = (10, 50);
/// Bytes of a page that links in cells may take. Further cells are plain text; each row still links to its service.
const LINK_BYTES_MAX: usize = 40_000;
/// Maximum number of problems listed beside the matrix.
const PROBLEMS_MAX: usize = 6;

/// One service in all datacenters.
struct MatrixRow<'a> {
    name: &'a str,
    /// The counts by column, or `None` where the service is not listed.
    cells: Vec<Option<StatusCounts>>,
    /// The numbers of datacenters in which it is currently down, degraded and in maintenance.
    severity: [usize; 3],
}

impl MatrixRow<'_> {
    fn condition(&self) -> Condition {
        let worst = self.severity.iter().position(|count| *count > 0);
        worst.map_or(Condition::Passing, |at| [Condition::Critical, Condition::Warning, Condition::Maintenance][at])
    }

    /// Returns the columns with current data, each with the service's counts.
    fn current<'a>(&'a self, columns: &'a [MatrixColumn<'a>]) -> impl Iterator<Item = (&'a str, StatusCounts)> + Clone {
        let cells = columns.iter().zip(&self.cells).filter(|(column, _)| column.is_current);
        cells.filter_map(|(column, counts)| Some((column.health.link.name.as_str(), (*counts)?)))
    }
}

struct MatrixColumn<'a> {
    health: &'a DatacenterHealth<'a>,
    is_current: bool,
}

pub(crate) async fn show(request: PageRequest) -> Response {
    let federation = FederationState::load(&request).await;
    let datacenters = federation.count_services(&request, None).await;
    let columns: Vec<_> =
        datacenters.iter().map(|health| MatrixColumn { health, is_current: health.is_current() }).collect();
    let all = rows(&columns);
    let search_term = request.query.get("filter").unwrap_or_default().to_lowercase();
    let status = request.query.get("status");
    let is_selected = |row: &&MatrixRow<'_>| {
        (status != Some("unhealthy") || row.condition().is_failure()) && row.name.to_lowercase().contains(&search_term)
    };
    let selected: Vec<_> = all.iter().filter(is_selected).collect();
    let pages =
        Pages::of(&request, selected.len(), (PAGE_CELLS / columns.len().max(1)).clamp(PAGE_ROWS.0, PAGE_ROWS.1));
    let has_room = columns.len() <= map::DETAILED_MAX;

    let body = html! {
        div.heading { h1 { "All services" } p.muted { "Passing and total instances in each datacenter" } }
        (totals(&all, &columns, federation.failure.is_none()))
        (uncounted(&datacenters))
        div.columns[has_room] {
            div {
                form.filters {
                    (filter_field(&request, "Filter by name", &["status"]))
                    (choice(&request, "Status", "status", status.unwrap_or_default(), &[("", "All"), ("unhealthy", "Down or degraded")]))
                }
                section.panel.scrolling tabindex="0" aria-label="Services by datacenter" {
                    (table(&request, &columns, &selected[pages.range()]))
                    @if selected.is_empty() { p.note { "No matching services are visible to your token." } }
                }
                (pages.links(&request))
            }
            @if has_room {
                aside {
                    (outages(&request, &all, &columns))
                    (panel("Map", html! { a href=(request.link(&["datacenters"])) { "Details" } }, map::render(&request, &datacenters)))
                }
            }
        }
    };
    request.respond(Ok(Content::new(Tab::Matrix, "All services", body).polled())).await
}

/// Joins the services of all datacenters by name, ignoring case, and sorts them by severity.
fn rows<'a>(columns: &[MatrixColumn<'a>]) -> Vec<MatrixRow<'a>> {
    let mut rows = Vec::new();
    let mut positions = HashMap::<String, usize>::new();
    let mut folded = String::new();
    for (at, column) in columns.iter().enumerate() {
        for (name, counts) in column.health.services() {
            folded.clone_from(name);
            folded.make_ascii_lowercase();
            let position = positions.get(&folded).copied().unwrap_or_else(|| {
                positions.insert(folded.clone(), rows.len());
                rows.push(MatrixRow { name, cells: vec![None; columns.len()], severity: [0; 3] });
                rows.len() - 1
            });
            let row: &mut MatrixRow<'_> = &mut rows[position];
            row.cells[at] = Some(counts);
            let rank =
                [Condition::Critical, Condition::Warning, Condition::Maintenance].map(|it| it == counts.condition());
            row.severity.iter_mut().zip(rank).for_each(|(count, is)| *count += usize::from(is && column.is_current));
        }
    }

    rows.sort_by_key(|row| (Reverse(row.severity), row.name));
    rows
}

fn totals(rows: &[MatrixRow<'_>], columns: &[MatrixColumn<'_>], has_link_status: bool) -> Html {
    let count = |condition| rows.iter().filter(|row| row.condition() == condition).count();
    let instances: usize = rows.iter().flat_map(|row| row.current(columns)).map(|(_, counts)| counts.total()).sum();
    let cut_off = columns.iter().filter(|column| column.health.link.is_cut_off()).count();
    let known = |is_known: bool, count: usize| if is_known { grouped(count) } else { "?".to_owned() };
    let has_data = columns.iter().any(|column| column.is_current);
    let tile = |condition: Condition, count: usize, label: &str| {
        html! { div { dt { (label) } dd.(if count > 0 { condition.class() } else { "muted" }) { (known(has_data, count)) } } }
    };

    html! {
        dl.totals {
            div { dt { "Services" } dd { (grouped(rows.len())) @if has_data { small { (counted(instances, "instance", "instances")) } } } }
            (tile(Condition::Critical, count(Condition::Critical), "Down somewhere"))
            (tile(Condition::Warning, count(Condition::Warning), "Degraded"))
            (tile(Condition::Maintenance, count(Condition::Maintenance), "In maintenance"))
            div { dt { "Datacenters reachable" } dd.bad[cut_off > 0] { (known(has_link_status, columns.len() - cut_off)) small { "of " (columns.len()) } } }
        }
    }
}

/// Names the datacenters that the totals leave out, so that a zero is not mistaken for good health everywhere.
fn uncounted(datacenters: &[DatacenterHealth<'_>]) -> Html {
    let describe = |it: &DatacenterHealth<'_>| it.unknown_reason().map(|reason| format!("{} ({reason})", it.link.name));
    let names: Vec<_> = datacenters.iter().filter_map(describe).collect();
    html! {
        p.uncounted { @if !names.is_empty() { "Health unknown, and not counted above: " (names.join(", ")) } }
    }
}

fn table(request: &PageRequest, columns: &[MatrixColumn<'_>], rows: &[&MatrixRow<'_>]) -> Html {
    let is_compact = columns.len() > map::DETAILED_MAX;
    let mut link_bytes = 0;
    let mut link = |column: &MatrixColumn<'_>, name: &str, counts: StatusCounts| {
        let link = request.link_in(&column.health.link.name, &["services", name]);
        let is_selected = !is_compact || counts.condition() != Condition::Passing;
        link_bytes += if is_selected { link.len() + "<a href=''></a>".len() } else { 0 };
        (is_selected && link_bytes <= LINK_BYTES_MAX).then_some(link)
    };

    html! {
        table.matrix.compact[is_compact] {
            thead { tr { th scope="col" { "Service" } @for column in columns { (column_heading(request, column)) } } }
            tbody { @for row in rows {
                // The link leads to the first datacenter in which the service is worst off.
                @let worst = row.current(columns).find(|(_, counts)| counts.condition() == row.condition());
                @let listed = columns.iter().zip(&row.cells).find(|(_, cell)| cell.is_some()).map(|(it, _)| it.health.link.name.as_str());
                tr data-key=(row.name) {
                    th scope="row" {
                        a.row-link href=(request.link_in(worst.map(|it| it.0).or(listed).unwrap_or_default(), &["services", row.name])) { (row.name) }
                    }
                    @for (column, counts) in columns.iter().zip(&row.cells) {
                        @match counts {
                            Some(counts) => (cell(column, *counts, link(column, row.name, *counts))),
                            None if column.is_current => td {},
                            None => td.unknown { "?" },
                        }
                    }
                }
            } }
        }
    }
}

fn column_heading(request: &PageRequest, column: &MatrixColumn<'_>) -> Html {
    let health = column.health;
    let link = column.health.link;
    html! {
        th scope="col" {
            a href=(request.link_in(&link.name, &["services"])) { (link.name) }
            small.bad[health.outage().is_some()] {
                @if let Some(reason) = health.unknown_reason() { (reason) }
                @else if link.drained { "drained" }
                @else if link.is_local() { "local" }
                @else if let Some(relay) = &link.relay { "via " (relay) }
                @else { (round_trip_text(link)) }
            }
            @if let Some(age) = health.cache_age() { small { (format_duration(age, TwoUnits)) " old" } }
        }
    }
}

fn cell(column: &MatrixColumn<'_>, counts: StatusCounts, link: Option<String>) -> Html {
    let text = if counts.total() == 0 { "?".to_owned() } else { format!("{}/{}", counts.passing, counts.total()) };
    let class = if column.is_current && counts.total() > 0 { counts.condition().class() } else { "unknown" };
    html! { td.(class) { @if let Some(link) = link { a href=(link) { (text) } } @else { (text) } } }
}

/// Lists the datacenters with an outage, and then the services that are down somewhere, each with the datacenters in
/// which it is healthy.
fn outages(request: &PageRequest, rows: &[MatrixRow<'_>], columns: &[MatrixColumn<'_>]) -> Html {
    let lost: Vec<_> = columns.iter().map(|column| column.health).filter(|it| it.outage().is_some()).collect();
    let down: Vec<_> = rows.iter().take_while(|row| row.condition() == Condition::Critical).collect();
    let datacenters_where = |row: &MatrixRow<'_>, is_selected: fn(StatusCounts) -> bool| {
        let names = row.current(columns).filter(|(_, counts)| is_selected(*counts)).map(|(name, _)| name.to_owned());
        names.collect::<Vec<_>>()
    };

    let list = html! {
        @if !lost.is_empty() { ul.problems { @for datacenter in &lost { (lost_datacenter(request, datacenter)) } } }
        ul.problems { @for row in down.iter().take(PROBLEMS_MAX) {
            @let failed = datacenters_where(row, |it| it.condition() == Condition::Critical);
            @let healthy = datacenters_where(row, |it| it.passing > 0);
            li data-key=(row.name) {
                (Condition::Critical.sign())
                div {
                    a href=(request.link_in(&failed[0], &["services", row.name])) { strong { (row.name) } }
                    " is down in " (failed.join(", "))
                    @if healthy.is_empty() { div.bad { "No healthy instance is known in any datacenter" } }
                    @else { div.muted { "Healthy in " (healthy.join(", ")) } }
                }
            }
        } }
        @if down.len() > PROBLEMS_MAX { p.note { (down.len() - PROBLEMS_MAX) " more" } }
    };
    html! { @if !lost.is_empty() || !down.is_empty() { (panel("Outages", html! {}, list)) } }
}

fn lost_datacenter(request: &PageRequest, datacenter: &DatacenterHealth<'_>) -> Html {
    let link = datacenter.link;
    html! {
        li data-key={ "datacenter " (link.name) } {
            (Condition::Critical.sign())
            div {
                a href=(request.link_in(&link.name, &[])) { strong { "Datacenter " (link.name) } }
                @if link.is_cut_off() { " has been " (link_state(link, request.now)) } @else { ": " (datacenter.summary()) }
                div.muted { "The health of its services is unknown" }
            }
        }
    }
}
