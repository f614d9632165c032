//! The map of the federation: the agent's datacenter in the center, and the others around it, further out the longer the
//! round trip. A relayed datacenter hangs off its relay.
//!
//! Positions are percentages and the drawing has no view box, so that text keeps its size on every screen.

use std::f64::consts::TAU;

use maud::{Html, html};
use tribune_api::duration_text::DurationPrecision::OneUnit;
use tribune_api::duration_text::format_duration;
use tribune_api::federation::{DatacenterBody, DatacenterState};

use super::{CERTIFICATE_VALIDITY_MIN, DatacenterHealth, certificate_end, is_primary, round_trip_text};
use crate::components::{Condition, elapsed};
use crate::page_request::PageRequest;

/// With more datacenters than this, the map shows only names, on three rings.
pub(crate) const DETAILED_MAX: usize = 12;
/// The horizontal and vertical half-axes of the outermost ring, in percent. The rest is room for labels.
const HALF_AXES: (f64, f64) = (40.0, 36.0);
/// The radius of the nearest datacenter, as a share of the outermost ring.
const RADIUS_MIN: f64 = 0.62;

/// A point on the map, in percent.
#[derive(Debug, Clone, Copy, PartialEq)]
struct MapPoint(f64, f64);

const CENTER: MapPoint = MapPoint(50.0, 50.0);

/// Renders the map. The first datacenter is the agent's own.
pub(crate) fn render(request: &PageRequest, datacenters: &[DatacenterHealth<'_>]) -> Html {
    let links: Vec<_> = datacenters.iter().map(|it| it.link).collect();
    let points = compute_positions(&links);
    let is_detailed = links.len() <= DETAILED_MAX;
    let point_of = |name| links.iter().position(|link| link.name == name).map_or(CENTER, |at| points[at]);

    html! {
        div.map.large[!is_detailed].small[links.len() <= 3] {
            svg role="group" aria-label="Map of the federation" {
                @for (link, point) in links.iter().zip(&points).skip(1) {
                    (edge(link, link.relay.as_deref().map_or(CENTER, point_of), *point, is_detailed))
                }
                @for (datacenter, point) in datacenters.iter().zip(&points) { (marker(request, datacenter, *point, is_detailed)) }
            }
        }
        ul.legend aria-hidden="true" {
            li.direct { "Direct" } li.relayed { "Relayed" } li.inbound { "Inbound only" } li.cut { "Link down" }
            li.site { (Condition::Critical.sign()) "Service down" } li.site { span.unreached { "?" } "Health unknown" }
        }
    }
}

/// Returns the position of each datacenter.
fn compute_positions(links: &[&DatacenterBody]) -> Vec<MapPoint> {
    let others = 1..links.len();
    let distance = |at: usize| links[at].round_trip.map_or(f64::INFINITY, |seconds| (seconds * 1000.0).ln_1p());
    let relay = |at: usize| others.clone().find(|other| links[at].relay.as_ref() == Some(&links[*other].name));

    // Names give an order that does not change with each measurement.
    let mut order: Vec<_> = others.clone().collect();
    order.sort_by_key(|at| (&links[relay(*at).unwrap_or(*at)].name, relay(*at).is_some()));

    let furthest = others.clone().map(distance).filter(|it| it.is_finite()).fold(1.0, f64::max);
    let mut points = vec![CENTER; links.len()];
    for (slot, at) in order.iter().copied().enumerate() {
        let radius = if links.len() > DETAILED_MAX {
            [1.0, 0.6, 0.8][slot % 3]
        } else if relay(at).is_some() {
            1.0
        } else if others.clone().any(|other| relay(other) == Some(at)) {
            RADIUS_MIN
        } else {
            RADIUS_MIN + (1.0 - RADIUS_MIN) * (distance(at) / furthest).min(1.0)
        };
        // The offset keeps a link from running straight down through the center's label.
        let offset = if order.len() <= 2 { 0.0 } else { 0.5 };
        let angle = TAU * (slot as f64 + offset) / order.len() as f64 + if order.len() <= 2 { 0.0 } else { TAU / 4.0 };
        points[at] = MapPoint(50.0 + HALF_AXES.0 * radius * angle.cos(), 50.0 + HALF_AXES.1 * radius * angle.sin());
    }
    points
}

fn percent(value: f64) -> String {
    format!("{value:.1}%")
}

fn edge(link: &DatacenterBody, from: MapPoint, to: MapPoint, is_labeled: bool) -> Html {
    let class = match link.state {
        DatacenterState::Local | DatacenterState::Direct => "direct",
        DatacenterState::Relayed(_) => "relayed",
        DatacenterState::InboundOnly => "inbound",
        DatacenterState::Unreachable => "cut",
        DatacenterState::Removed | DatacenterState::Unknown | DatacenterState::Other(_) => "unknown",
    };
    let along = |from: f64, to: f64| percent(from + (to - from) * 0.58);
    html! {
        line.(class) x1=(percent(from.0)) y1=(percent(from.1)) x2=(percent(to.0)) y2=(percent(to.1)) {}
        @if is_labeled { text.muted x=(along(from.0, to.0)) y=(along(from.1, to.1)) dy="4" { (round_trip_text(link)) } }
    }
}

/// Renders a datacenter, with its labels on the side that faces away from the center.
fn marker(request: &PageRequest, datacenter: &DatacenterHealth<'_>, point: MapPoint, is_detailed: bool) -> Html {
    const LINE_HEIGHT: i32 = 15;
    let link = datacenter.link;
    let condition = datacenter.condition();
    let class = condition.map_or("muted", |it| it.class());
    let mut notes =
        vec![(if condition.is_some_and(|it| it.is_failure()) { class } else { "muted" }, datacenter.summary())];
    notes.extend(certificate_note(request, link).map(|note| ("warn", note)));

    let about = notes.iter().fold(format!("{}: {}", link.name, link.state), |all, (_, note)| format!("{all}, {note}"));
    notes.truncate(if is_detailed { notes.len() } else { 0 });
    let first_line = if point.1 < CENTER.1 - 1.0 { -20 - LINE_HEIGHT * notes.len() as i32 } else { 29 };

    html! {
        svg x=(percent(point.0)) y=(percent(point.1)) {
            a href=(request.link_in(&link.name, &[])) {
                title { (about) }
                @if is_primary(link) { circle.primary-ring r="16" {} }
                circle.(class).unreached[condition.is_none()] r="12" {}
                @if condition.is_none() { text.name dy="4.5" aria-hidden="true" { "?" } }
                @if let Some(condition) = condition { (condition.sign_in_drawing()) }
                text.name y=(first_line) { (link.name) @if is_primary(link) { tspan.muted { " primary" } } }
                @for ((class, note), line) in notes.iter().zip(1..) { text.(class) y=(first_line + line * LINE_HEIGHT) { (note) } }
            }
        }
    }
}

fn certificate_note(request: &PageRequest, link: &DatacenterBody) -> Option<String> {
    let end = certificate_end(link).filter(|end| end.duration_since(request.now) < CERTIFICATE_VALIDITY_MIN)?;
    // Only the largest unit, so that the label fits.
    let left = format_duration(elapsed(request.now, end), OneUnit);
    Some(if end < request.now { "cert expired".to_owned() } else { format!("cert: {left} left") })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(name: &str, state: &str, millis: f64) -> DatacenterBody {
        let name = name.to_owned();
        let state = state.to_owned().into();
        DatacenterBody { name, state, round_trip: Some(millis / 1000.0), ..DatacenterBody::default() }
    }

    #[test]
    fn nearer_datacenters_are_nearer_and_a_relayed_one_is_beside_its_relay() {
        let links = [
            link("own", "local", 0.0),
            DatacenterBody { relay: Some("c".to_owned()), ..link("a", "relayed via c", 90.0) },
            link("b", "direct", 5.0),
            link("c", "direct", 80.0),
            link("d", "direct", 200.0),
            link("e", "direct", 20.0),
        ];
        let points = compute_positions(&links.iter().collect::<Vec<_>>());
        let polar = |MapPoint(x, y): MapPoint| ((x - 50.0) / HALF_AXES.0, (y - 50.0) / HALF_AXES.1);
        let radius = |at: usize| polar(points[at]).0.hypot(polar(points[at]).1);
        let angle = |at: usize| polar(points[at]).1.atan2(polar(points[at]).0);
        assert!(points[0] == CENTER && radius(2) < radius(5) && radius(5) < radius(4), "{points:?}");
        assert!(
            radius(1) > radius(3) && ((angle(1) - angle(3)).rem_euclid(TAU) - TAU / 5.0).abs() < 0.01,
            "{points:?}"
        );
    }
}
