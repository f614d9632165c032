//! Records prepared queries, without their tokens and IDs. The ID of an unnamed query is its secret, and a query keeps
//! its ID when it loses its name.

use sha2::{Digest, Sha256};

use super::ChangeRecorder;
use crate::change::SettingKind;
use crate::prepared_query::{FailoverTarget, PreparedQueryDefinition, QueryTemplateSpec, ServiceQuery};
use crate::state::definition_text::DefinitionText;

impl ChangeRecorder {
    /// Records a query. Its name decides who may see it, so a new name is recorded as a removal and an addition.
    pub(in crate::state) fn record_query(
        &mut self,
        old: Option<&PreparedQueryDefinition>,
        new: Option<&PreparedQueryDefinition>,
    ) {
        let Some(query) = new.or(old) else { return };
        if !self.is_recording() || old == new {
            return;
        }
        let (kind, name) = subject_of(query);
        if old.is_some_and(|old| subject_of(old) != subject_of(query)) {
            self.record_query(old, None);
            return self.record_query(None, new);
        }
        self.record_setting(kind, &name, [old.map(|old| describe(old, None)), new.map(|new| describe(new, old))]);
    }
}

fn subject_of(query: &PreparedQueryDefinition) -> (SettingKind, String) {
    if query.is_unnamed() {
        // Enough to tell queries apart, and far too little to find the ID.
        return (SettingKind::UnnamedQuery, hex::encode(&Sha256::digest(query.id.as_bytes())[..4]));
    }
    (SettingKind::Query, query.name.to_string())
}

fn describe(query: &PreparedQueryDefinition, previous: Option<&PreparedQueryDefinition>) -> DefinitionText {
    let PreparedQueryDefinition {
        id: _,
        name: _,
        session,
        token,
        template,
        inactive_template,
        service,
        dns_ttl,
        dns_ttl_span: _,
    } = query;
    let mut text = DefinitionText::default();
    describe_selection(&mut text, service);
    let QueryTemplateSpec { regexp, remove_empty_tags } = template.as_ref().unwrap_or(inactive_template);
    text.add_flag("template", template.is_some()).add("regexp", regexp);
    text.add_flag("remove empty tags", *remove_empty_tags).add("DNS TTL", dns_ttl).add("session", session);
    if !token.is_empty() {
        text.add_secret("token", token, previous.map(|previous| &previous.token));
    }
    text
}

fn describe_selection(text: &mut DefinitionText, selection: &ServiceQuery) {
    let ServiceQuery {
        service,
        nearest_n,
        datacenters,
        only_passing,
        ignore_check_ids,
        near,
        tags,
        node_meta,
        service_meta,
        connect,
        sameness_group,
        targets,
        peer,
    } = selection;
    text.add("service", service).add("tags", &tags.join(", ")).add_flag("only passing", *only_passing);
    text.add("ignored checks", &ignore_check_ids.join(", ")).add("near", near).add_flag("connect", *connect);
    for (field, meta) in [("node meta", node_meta), ("service meta", service_meta)] {
        for (key, value) in meta.iter() {
            text.add(field, &format!("{key}={value}"));
        }
    }

    text.add("peer", peer).add("sameness group", sameness_group);
    if *nearest_n > 0 {
        text.add_value("failover to nearest", nearest_n);
    }
    text.add("failover datacenters", &datacenters.join(", "));
    for FailoverTarget { peer, datacenter } in targets {
        text.add("failover peer", peer).add("failover datacenter", datacenter);
    }
}
