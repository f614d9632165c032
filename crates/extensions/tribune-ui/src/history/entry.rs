//! One change of the history, and its description in words.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use maud::{Html, html};
use serde::Deserialize;
use tribune_api::failure_cause::{FailureCause, is_maintenance_check, maintenance_reason};
use tribune_api::history::{AuthorBody, ChangeAction, FieldChangeBody, PastChangeBody, PastChangeKind, WithheldReason};
use tribune_api::invitation::describe_invitation_change;
use tribune_api::traffic::describe_rule_change;

use crate::components::{Condition, shortened};
use crate::difference::difference;
use crate::health::{LIVENESS_CHECK, cause_line, check_condition, host_and_port};
use crate::locks::session_node;
use crate::page_request::{PageRequest, with_parameters};

/// One change. Fields that do not apply are empty.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(from = "PastChangeBody")]
pub(crate) struct ChangeEntry {
    pub(crate) cursor: String,
    pub(crate) index: u64,
    pub(crate) time: Option<Timestamp>,
    pub(crate) kind: PastChangeKind,
    pub(crate) what: ChangeAction,
    pub(crate) node: String,
    pub(crate) service: String,
    pub(crate) service_id: String,
    pub(crate) check_id: String,
    pub(crate) check_name: String,
    pub(crate) address: String,
    pub(crate) port: u16,
    pub(crate) fields: Vec<FieldChangeBody>,
    pub(crate) from: String,
    pub(crate) to: String,
    pub(crate) output: String,
    pub(crate) key: String,
    pub(crate) flags: u64,
    /// Base64-encoded. Absent if there is no value, or if it was too long to be recorded.
    pub(crate) value: Option<String>,
    pub(crate) value_bytes: Option<u64>,
    pub(crate) previous: Option<String>,
    pub(crate) previous_bytes: Option<u64>,
    pub(crate) withheld: Option<WithheldReason>,
    pub(crate) session_name: String,
    pub(crate) session: String,
    pub(crate) reason: String,
    pub(crate) datacenter: String,
    pub(crate) object: String,
    pub(crate) object_id: String,
    pub(crate) object_name: String,
    pub(crate) author: Option<AuthorBody>,
}

impl From<PastChangeBody> for ChangeEntry {
    fn from(body: PastChangeBody) -> Self {
        Self {
            cursor: body.cursor,
            index: body.index,
            time: body.time.parse().ok(),
            kind: body.kind,
            what: body.what,
            node: body.node.unwrap_or_default(),
            service: body.service.unwrap_or_default(),
            service_id: body.service_id.unwrap_or_default(),
            check_id: body.check_id.unwrap_or_default(),
            check_name: body.check_name.unwrap_or_default(),
            address: body.address.unwrap_or_default(),
            port: body.port.unwrap_or_default(),
            fields: body.fields,
            from: body.from.unwrap_or_default(),
            to: body.to.unwrap_or_default(),
            output: body.output.unwrap_or_default(),
            key: body.key.unwrap_or_default(),
            flags: body.flags.unwrap_or_default(),
            value: body.value,
            value_bytes: body.value_bytes,
            previous: body.previous,
            previous_bytes: body.previous_bytes,
            withheld: body.withheld,
            session_name: body.session_name.unwrap_or_default(),
            session: body.session.unwrap_or_default(),
            reason: body.reason.unwrap_or_default(),
            datacenter: body.datacenter.unwrap_or_default(),
            object: body.object.unwrap_or_default(),
            object_id: body.object_id.unwrap_or_default(),
            object_name: body.object_name.unwrap_or_default(),
            author: body.author,
        }
    }
}

impl ChangeEntry {
    /// Returns the fields that identify the key, check, instance, node or object that the change applies to.
    pub(crate) fn subject_id(&self) -> [String; 8] {
        let name = match self.kind {
            // A program that takes a lock again does so with a new session of the same name.
            PastChangeKind::Session => &self.session_name,
            // Configuration entries have only a name.
            _ if self.object_id.is_empty() => &self.object_name,
            _ => &self.object_id,
        };
        let Self { kind, key, node, service_id, check_id, object, datacenter, .. } = self;
        [&kind.to_string(), key, node, service_id, check_id, object, name, datacenter].map(String::clone)
    }

    /// Returns whether the change is worth a line on the page of a service that runs on its node.
    pub(crate) fn affects_whole_node(&self) -> bool {
        match (&self.kind, &self.what) {
            (PastChangeKind::Node, action) => *action == ChangeAction::Removed,
            (PastChangeKind::Check, ChangeAction::Added) => self.to != "passing",
            (PastChangeKind::Check, ChangeAction::Removed) => self.is_maintenance(),
            (kind, _) => *kind == PastChangeKind::Check,
        }
    }

    pub(crate) fn is_maintenance(&self) -> bool {
        is_maintenance_check(&self.check_id)
    }

    /// Returns whether an agent merely completed the end of maintenance that an earlier change reports.
    pub(super) fn is_redundant(&self) -> bool {
        self.is_maintenance() && self.from == "passing" && self.to.is_empty()
    }

    /// Returns the state that the change led to, if it is an improvement or a degradation.
    pub(super) fn condition(&self) -> Option<Condition> {
        match (&self.kind, &self.what) {
            (PastChangeKind::Check, ChangeAction::Removed) => self.is_maintenance().then_some(Condition::Passing),
            (PastChangeKind::Check, _) => Some(check_condition(&self.check_id, &self.to)),
            (PastChangeKind::Gap, _) => Some(Condition::Warning),
            (PastChangeKind::Datacenter, ChangeAction::Unreachable) => Some(Condition::Critical),
            (PastChangeKind::Datacenter, _) => Some(Condition::Passing),
            _ => None,
        }
    }

    /// Returns whether the change replaced a value or a definition with another one.
    pub(crate) fn has_difference(&self) -> bool {
        self.withheld.is_some()
            || self.value != self.previous
            || self.value_bytes != self.previous_bytes
            || self.what == ChangeAction::Written && self.value.is_none()
    }

    /// Renders the diff of the value, or why there is none.
    pub(crate) fn difference(&self) -> Html {
        if let Some(reason) = &self.withheld {
            return html! { p.muted { "No diff: " (reason.describe()) "." } };
        }
        let text = |value: &Option<String>, bytes: Option<u64>| match (value, bytes) {
            (Some(value), _) => {
                STANDARD.decode(value).ok().and_then(|it| String::from_utf8(it).ok()).ok_or("is binary")
            }
            (None, Some(_)) => Err("is too long for the history"),
            (None, None) => Ok(String::new()),
        };
        match (text(&self.previous, self.previous_bytes), text(&self.value, self.value_bytes)) {
            (Ok(old), Ok(new)) => difference(&old, &new),
            (Err(reason), _) | (_, Err(reason)) => html! { p.muted { "No diff: the value " (reason) "." } },
        }
    }

    pub(super) fn sentence(&self, request: &PageRequest) -> Html {
        let node = || html! { a href=(request.link(&["nodes", &self.node])) { (self.node) } };
        match self.kind {
            PastChangeKind::Check => self.check_sentence(request),
            PastChangeKind::Instance => html! {
                (self.subject(request)) " " (verb(&self.what)) " on " (node())
                @if self.what != ChangeAction::Removed && !self.address.is_empty() { " " code.muted { (host_and_port(&self.address, self.port)) } }
                (self.changed_fields())
            },
            PastChangeKind::Node => html! { "Node " (node()) " " (verb(&self.what)) (self.changed_fields()) },
            PastChangeKind::Key => {
                html! { "Key " a href=(crate::key::name::link(request, &self.key)) { (self.key) } " was " (self.action()) }
            }
            PastChangeKind::Session => html! {
                "Session " @if self.session_name.is_empty() { code { (self.session) } } @else { (self.session_name) }
                " " (self.what) " on " (session_node(request, &self.node))
                @if !self.reason.is_empty() { ": " (self.reason) }
            },
            PastChangeKind::Acl if self.object == "invitation" => self.invitation_sentence(),
            PastChangeKind::Config if let Some(shares) = self.changed_shares() => html! {
                "Traffic rule of " a href=(request.link(&["services", &self.service])) { (self.service) } ": " code { (shares) }
            },
            PastChangeKind::Acl | PastChangeKind::Config => self.object_sentence(request),
            PastChangeKind::Purge => html! { (self.label()) },
            PastChangeKind::Leader if self.node.is_empty() => html! { "A leader was elected" },
            PastChangeKind::Leader => html! { (node()) " became leader" },
            PastChangeKind::Datacenter => html! {
                "Datacenter " a href=(request.link_in(&self.datacenter, &[])) { (self.datacenter) } " became " (self.what)
            },
            PastChangeKind::Gap => html! { "Gap in the history: this server missed earlier changes" },
            PastChangeKind::Unknown | PastChangeKind::Other(_) => {
                html! { "A change of kind " code { (self.kind) } ", which this agent's version cannot describe" }
            }
        }
    }

    /// Returns what happened to a key or an ACL object, as a participle.
    pub(crate) fn action(&self) -> String {
        let participle = match self.what {
            ChangeAction::Added => "created",
            ChangeAction::Written if self.withheld.is_some() => "written",
            ChangeAction::Written if self.previous_bytes.is_none() => "created",
            ChangeAction::Written => "changed",
            ChangeAction::Removed => "deleted",
            ChangeAction::Freed => "unlocked",
            _ => return self.what.to_string(),
        };
        participle.to_owned()
    }

    /// Describes a change other than that of a check in a few words, without markup.
    pub(crate) fn label(&self) -> String {
        match self.kind {
            PastChangeKind::Instance => format!("{} {}", self.service_id, verb(&self.what)),
            PastChangeKind::Node => format!("Node {} {}", self.node, verb(&self.what)),
            PastChangeKind::Key => format!("Key {} was {}", self.key, self.action()),
            PastChangeKind::Config if let Some(shares) = self.changed_shares() => {
                format!("Traffic rule of {}: {shares}", self.service)
            }
            PastChangeKind::Acl | PastChangeKind::Config => {
                format!("The {} {} was {}", self.object, self.object_name, self.action())
            }
            PastChangeKind::Purge if self.object_name.is_empty() => "The values of all keys were purged".to_owned(),
            PastChangeKind::Purge => format!("The values of {} {} were purged", self.object, self.object_name),
            PastChangeKind::Datacenter => format!("Datacenter {} became {}", self.datacenter, self.what),
            PastChangeKind::Leader => "A leader was elected".to_owned(),
            PastChangeKind::Gap => "Gap in the history".to_owned(),
            PastChangeKind::Session | PastChangeKind::Check | PastChangeKind::Unknown | PastChangeKind::Other(_) => {
                format!("A change of kind {}", self.kind)
            }
        }
    }

    fn changed_fields(&self) -> Html {
        html! { @for field in &self.fields { div.one-line { code { (field.to_string()) } } } }
    }

    /// Returns the old and the new shares, if a traffic rule has changed.
    fn changed_shares(&self) -> Option<String> {
        describe_rule_change(&self.object, self.previous.as_deref(), self.value.as_deref())
    }

    fn invitation_sentence(&self) -> Html {
        let described = self.value.as_deref().and_then(describe_invitation_change);
        let action = described.unwrap_or_else(|| self.action());
        let short_id = self.object_id.get(..8).unwrap_or(&self.object_id);
        html! { "Invitation " strong title=(self.object_id) { (short_id) } " was " (action) }
    }

    fn object_sentence(&self, request: &PageRequest) -> Html {
        let (label, section) = match self.object.as_str() {
            "token" => ("Token", Some("tokens")),
            "policy" => ("Policy", Some("policies")),
            "role" => ("Role", Some("roles")),
            "auth-method" => ("Auth method", None),
            "binding-rule" => ("Binding rule", None),
            "acl-sharing" => ("ACL sharing with", None),
            "sameness-group" => ("Sameness group", None),
            "exported-services" => ("Export list", None),
            "drain" => ("Drain of", None),
            "restriction" => ("Restriction of", None),
            "autopilot" => ("Autopilot", None),
            "backup-secret" => ("The backup secret", None),
            "datacenter" => ("Datacenter", None),
            "host" => ("Host", None),
            "inviter" => ("The address list of the inviter", None),
            "kv-copy" => ("The copy of", None),
            "kv-grant" => ("A permission to copy", None),
            "promotion" => ("The promotion of", None),
            "query" => ("Prepared query", None),
            "takeover" => ("The takeover", None),
            "unnamed-query" => ("Unnamed prepared query", None),
            other => (other, None),
        };
        let name = if self.object_name.is_empty() { &self.object_id } else { &self.object_name };

        html! {
            (label) " "
            @match section {
                Some(section) if self.what != ChangeAction::Removed => a href=(request.link(&["access", section, &self.object_id])) { (name) },
                _ => strong { (name) },
            }
            " was " (self.action())
        }
    }

    fn check_sentence(&self, request: &PageRequest) -> Html {
        let subject = self.subject(request);
        if self.is_maintenance() {
            let reason = maintenance_reason(&self.output);
            return html! {
                (subject)
                @if self.to == "critical" { " entered maintenance" @if !reason.is_empty() { ": " (shortened(reason)) } }
                @else { " left maintenance" }
            };
        }

        if self.check_id == LIVENESS_CHECK {
            return html! { "Agent on " (subject) " " (liveness_text(&self.from, &self.to)) };
        }

        let to = Condition::of_status(&self.to);
        let cause = FailureCause::of(&self.output);
        html! {
            (subject) " "
            @if self.service.is_empty() && !self.to.is_empty() { (self.check_name) ": " }
            @match (self.from.is_empty(), self.to.is_empty()) {
                (_, true) => { "check removed: " (self.check_name) },
                (true, _) => { "is " span.state.(to.class()) { (self.to) } },
                _ => { (self.from) " → " span.state.(to.class()) { (self.to) } },
            }
            // A recovery needs no output.
            @if !self.to.is_empty() && to.is_failure() && !cause.cause.is_empty() { div.one-line { (cause_line(&cause)) } }
        }
    }

    /// Links to the instance, or to the node for a node-level change.
    fn subject(&self, request: &PageRequest) -> Html {
        html! {
            @if self.service.is_empty() {
                a href=(request.link(&["nodes", &self.node])) { (self.node) }
            } @else {
                a href=(request.link(&["services", &self.service])) { (self.service_id) }
            }
        }
    }
}

/// Renders who made a change: the person and the token as links to their other changes, and where the request came from.
pub(crate) fn author(request: &PageRequest, author: &AuthorBody) -> Html {
    let AuthorBody { accessor_id, person, descendant, address, agent, datacenter, .. } = author;
    let changes_by = |author: &str| with_parameters(&request.link(&["history"]), &[("author", author)]);
    let token =
        html! { a href=(changes_by(accessor_id)) title={ "Accessor " (accessor_id) } { (author.token_label()) } };
    html! {
        span.author {
            @if let Some(person) = person {
                "by " a href=(changes_by(&format!("{}:{}", person.auth_method, person.subject))) { strong { (person.name) } }
                " (" (person.auth_method) ")"
                @if *descendant { " with " (token) }
            } @else if !accessor_id.is_empty() {
                "by " (token)
            }
            @if !address.is_empty() { " from " (address) }
            @if !agent.is_empty() { " via " (agent) @if *datacenter != request.api.datacenter { " in " (datacenter) } }
            @if let Some(forwarding) = author.describe_forwarding() { " " (forwarding) }
        }
    }
}

fn verb(action: &ChangeAction) -> &'static str {
    match action {
        ChangeAction::Added => "was registered",
        ChangeAction::Removed => "was deregistered",
        _ => "was updated",
    }
}

/// Describes a transition of the agent liveness check.
fn liveness_text(from: &str, to: &str) -> &'static str {
    match (from, to) {
        (_, "") => "is no longer monitored",
        ("", "passing") => "is reachable",
        (_, "passing") => "is reachable again",
        _ => "is unreachable",
    }
}
