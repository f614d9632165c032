//! The prepared query table and lookup by ID, name or template prefix.

use std::sync::Arc;

use super::State;
use super::catalog::StateChange;
use super::measured_map::MeasuredMap;
use super::tables::{PersistentMap, PersistentSet};
use super::topic::Topic;
use crate::ids::{FoldedName, Index};
use crate::model::Versioned;
use crate::prepared_query::{PreparedQueryDefinition, QueryRefusal, TEMPLATE_NAME_BYTES_MAX};
use crate::session::SessionId;

/// The table of queries.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct PreparedQueryTable {
    pub(super) by_id: MeasuredMap<FoldedName, Arc<Versioned<PreparedQueryDefinition>>>,
    /// Names of non-template queries.
    names: PersistentMap<FoldedName, FoldedName>,
    /// Names of templates, of which one may be empty.
    templates: PersistentMap<FoldedName, FoldedName>,
    /// Queries by their bound session.
    by_session: PersistentSet<(SessionId, FoldedName)>,
    /// Index of the last change to any prepared query.
    pub(super) index: Index,
}

impl PreparedQueryTable {
    /// Returns the size of all queries.
    pub(super) fn bytes(&self) -> u64 {
        self.by_id.bytes()
    }

    /// Adds a query to the tables. Its template is not compiled until it is rendered, because servers of different
    /// versions may validate it differently but must have the same state.
    pub(super) fn insert_query(&mut self, stored: Versioned<PreparedQueryDefinition>) {
        let key = FoldedName::new(&stored.value.id);
        self.remove_query(&key);
        let name = FoldedName::new(&stored.value.name);
        if stored.value.template.is_some() {
            self.templates.insert(name, key.clone());
        } else if !stored.value.name.is_empty() {
            self.names.insert(name, key.clone());
        }
        if let Ok(session) = SessionId::new(&stored.value.session) {
            self.by_session.insert((session, key.clone()));
        }
        self.by_id.insert(key, Arc::new(stored));
    }

    fn remove_query(&mut self, key: &FoldedName) -> bool {
        let Some(old) = self.by_id.remove(key) else { return false };
        let name = FoldedName::new(&old.value.name);
        match old.value.template {
            Some(_) => self.templates.remove(&name),
            None => self.names.remove(&name),
        };
        if let Ok(session) = SessionId::new(&old.value.session) {
            self.by_session.remove(&(session, key.clone()));
        }
        true
    }

    fn bound_to(&self, session: &SessionId) -> Vec<FoldedName> {
        let bound = self.by_session.range((session.clone(), FoldedName::new(""))..);
        bound.take_while(|(to, _)| to == session).map(|(_, key)| key.clone()).collect()
    }

    /// Whether another query than this one has the name.
    fn is_taken(&self, name: &FoldedName, by_other_than: &FoldedName) -> bool {
        let holders = [self.names.get(name), self.templates.get(name)];
        holders.into_iter().flatten().any(|holder| holder != by_other_than)
    }
}

impl StateChange<'_> {
    /// Writes a query. `is_new` specifies whether it is created or must already exist.
    pub(super) fn put_query(&mut self, query: &PreparedQueryDefinition, is_new: bool) -> Result<(), QueryRefusal> {
        let key = FoldedName::new(&query.id);
        let queries = &self.state.queries;
        let old = queries.by_id.get(&key);
        if !is_new && old.is_none() {
            return Err(QueryRefusal::Unknown(query.id.clone()));
        }

        let name = FoldedName::new(&query.name);
        if query.name.is_empty() {
            if query.template.is_some() && queries.is_taken(&name, &key) {
                return Err(QueryRefusal::CatchAllTaken);
            }
        } else if queries.is_taken(&name, &key) {
            return Err(QueryRefusal::NameTaken(query.name.clone()));
        } else if queries.by_id.contains_key(&name) {
            return Err(QueryRefusal::NameIsId(query.name.clone()));
        }

        let is_there = |id: SessionId| self.state.sessions.by_id.contains_key(&id);
        if !query.session.is_empty() && !SessionId::new(&query.session).is_ok_and(is_there) {
            return Err(QueryRefusal::NoSession(query.session.clone()));
        }
        if old.is_some_and(|old| old.value == *query) {
            return Ok(());
        }

        self.recorder.record_query(old.map(|old| &old.value), Some(query));
        let created = old.map_or(self.index, |old| old.created);
        let stored = Versioned { value: query.clone(), created, modified: self.index };
        self.state.queries.insert_query(stored);
        self.touched.insert(Topic::Queries);
        Ok(())
    }

    pub(super) fn remove_query(&mut self, id: &str) {
        self.recorder.record_query(self.state.prepared_query(id).map(|old| &old.value), None);
        if self.state.queries.remove_query(&FoldedName::new(id)) {
            self.touched.insert(Topic::Queries);
        }
    }

    /// Removes the queries bound to a session.
    pub(super) fn end_bound_queries(&mut self, session: &SessionId) {
        for key in self.state.queries.bound_to(session) {
            self.remove_query(key.as_str());
        }
    }
}

impl State {
    /// All queries, ordered by id.
    pub fn prepared_queries(&self) -> impl Iterator<Item = &Versioned<PreparedQueryDefinition>> {
        self.queries.by_id.values().map(Arc::as_ref)
    }

    /// One query by id, in any letter case.
    pub fn prepared_query(&self, id: &str) -> Option<&Versioned<PreparedQueryDefinition>> {
        self.queries.by_id.get(&FoldedName::new(id)).map(Arc::as_ref)
    }

    /// Returns the IDs of the queries bound to a session.
    pub fn queries_bound_to(&self, session: &SessionId) -> Vec<FoldedName> {
        self.queries.bound_to(session)
    }

    /// The query for an id or a name: the one with that id, else the one with that name, else the template with the
    /// longest prefix of it, rendered. An error when the template cannot be rendered.
    pub fn find_prepared_query(
        &self,
        id_or_name: &str,
    ) -> Result<Option<Versioned<PreparedQueryDefinition>>, QueryRefusal> {
        let folded = FoldedName::new(id_or_name);
        let by_name = || self.queries.by_id.get(self.queries.names.get(&folded)?);
        let entry = self.queries.by_id.get(&folded).or_else(by_name);
        let entry = entry.filter(|entry| entry.value.template.is_none()).or_else(|| self.longest_template(&folded));
        let Some(entry) = entry else { return Ok(None) };
        let mut found = Versioned::clone(entry);
        if let Some(template) = entry.value.compile_template()? {
            found.value.service = template.render(&found.value.service, id_or_name)?;
        }
        Ok(Some(found))
    }

    /// The template with the longest prefix of this name.
    fn longest_template(&self, name: &FoldedName) -> Option<&Arc<Versioned<PreparedQueryDefinition>>> {
        let text = name.as_str();
        // No template is rendered from a longer name, so its longer prefixes need not be looked up.
        let ends = (0..=text.len().min(TEMPLATE_NAME_BYTES_MAX + 1)).rev().filter(|&end| text.is_char_boundary(end));
        let key = ends.into_iter().find_map(|end| self.queries.templates.get(&text[..end]))?;
        self.queries.by_id.get(key)
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::command::{Command, CommandOutcome, CommandRefusal, Registration};
    use crate::ids::NodeName;
    use crate::model::Node;
    use crate::prepared_query::{QueryTemplateSpec, ServiceQuery};
    use crate::session::{Session, SessionChange};

    fn query(id: &str, name: &str, service: &str, is_template: bool) -> PreparedQueryDefinition {
        PreparedQueryDefinition {
            id: id.into(),
            name: name.into(),
            template: is_template.then(QueryTemplateSpec::default),
            service: ServiceQuery { service: service.into(), ..ServiceQuery::default() },
            ..PreparedQueryDefinition::default()
        }
    }

    struct Log(State);

    impl Log {
        fn put(&mut self, query: PreparedQueryDefinition, is_new: bool) -> Result<CommandOutcome, QueryRefusal> {
            let command = Command::PutQuery { query: Box::new(query), is_new };
            match self.0.apply(Index(self.0.index().0 + 1), &command).outcome {
                CommandOutcome::Refused(CommandRefusal::Query(refusal)) => Err(refusal),
                outcome => Ok(outcome),
            }
        }

        fn service(&self, name: &str) -> Option<String> {
            self.0.find_prepared_query(name).unwrap().map(|found| found.value.service.service)
        }
    }

    #[test]
    fn query_names_are_unique_and_case_insensitive() {
        let mut log = Log(State::default());
        assert_eq!(log.put(query("1", "Web", "web", false), true), Ok(CommandOutcome::Applied));
        assert_eq!(log.put(query("1", "Web", "web", false), false), Ok(CommandOutcome::Unchanged));

        let taken = |name: &str| Err(QueryRefusal::NameTaken(name.into()));
        assert_eq!(log.put(query("2", "WEB", "x", false), true), taken("WEB"));
        assert_eq!(log.put(query("2", "web", "x", true), true), taken("web"));
        assert_eq!(log.put(query("2", "1", "x", false), true), Err(QueryRefusal::NameIsId("1".into())));
        assert_eq!(log.put(query("9", "x", "x", false), false), Err(QueryRefusal::Unknown("9".into())));
        assert_eq!(log.put(query("1", "other", "web", false), false), Ok(CommandOutcome::Applied));
        assert_eq!(log.service("web"), None);
        assert_eq!((log.service("OTHER"), log.service("1")), (Some("web".into()), Some("web".into())));

        let bound = PreparedQueryDefinition { session: "s".into(), ..query("3", "", "x", false) };
        assert_eq!(log.put(bound, true), Err(QueryRefusal::NoSession("s".into())));
        let gone = log.0.apply(Index(99), &Command::DeleteQuery("1".into()));
        assert_eq!(gone.touched, [Topic::Queries]);
        assert_eq!(log.service("other"), None);
        assert_eq!(log.0.index_of(&Topic::Catalog), Index(0));
    }

    #[test]
    fn query_is_deleted_with_its_session() {
        let node = Node::new(NodeName::new("n").unwrap(), "10.0.0.1");
        let session = Session::new(SessionId::new("00000000-0000-0000-0000-00000000000a").unwrap(), node.name.clone());
        let mut log = Log(State::default());
        log.0.apply(Index(1), &Command::from(Registration::new(node)));
        log.0.apply(Index(2), &Command::Session(Box::new(SessionChange::Create(session.clone()))));

        let bound = |id: &str, session: &str| PreparedQueryDefinition {
            session: session.into(),
            ..query(id, "", "web", false)
        };
        assert_eq!(log.put(bound("q1", &session.id.as_str().to_uppercase()), true), Ok(CommandOutcome::Applied));
        assert_eq!(log.put(bound("q2", session.id.as_str()), true), Ok(CommandOutcome::Applied));
        assert_eq!(log.put(bound("q3", ""), true), Ok(CommandOutcome::Applied));

        // A query that was unbound before the session ended is kept.
        assert_eq!(log.put(bound("q2", ""), false), Ok(CommandOutcome::Applied));
        let mut again = State::from_records(log.0.records()).unwrap();
        assert_eq!(again, log.0);

        for state in [&mut log.0, &mut again] {
            let end = SessionChange::Destroy(session.id.clone());
            let ended = state.apply(Index(9), &Command::Session(Box::new(end)));
            assert!(ended.touched.contains(&Topic::Queries), "{:?}", ended.touched);
            let left: Vec<_> = state.prepared_queries().map(|it| it.value.id.as_str()).collect();
            assert_eq!(left, ["q2", "q3"]);
        }
        let late = log.put(bound("q4", session.id.as_str()), true);
        assert_eq!(late, Err(QueryRefusal::NoSession(session.id.as_str().into())));
    }

    #[test]
    fn longest_template_prefix_wins() {
        let mut log = Log(State::default());
        for (id, name, service) in
            [("1", "", "all-${name.full}"), ("2", "geo-", "geo-${name.suffix}"), ("3", "Geo-db-", "db-${name.suffix}")]
        {
            assert_eq!(log.put(query(id, name, service, true), true), Ok(CommandOutcome::Applied));
        }

        log.put(query("4", "geo-db-exact", "exact", false), true).unwrap();
        for (name, service) in [
            ("x", "all-x"),
            ("geo-a", "geo-a"),
            ("geo-", "geo-"),
            ("geo-db-a", "db-geo-db-a"),
            ("Geo-db-a", "db-a"),
            ("geo-db-exact", "exact"),
            ("äö", "all-äö"),
        ] {
            assert_eq!(log.service(name).as_deref(), Some(service), "{name}");
        }
        assert_eq!(log.put(query("5", "", "x", true), true), Err(QueryRefusal::CatchAllTaken));

        let again = State::from_records(log.0.records()).unwrap();
        assert_eq!(again, log.0);
        assert_eq!(again.find_prepared_query("geo-a"), log.0.find_prepared_query("geo-a"));
        // Another version may have accepted it.
        log.put(query("6", "t", "${x}", true), true).unwrap();
        assert!(matches!(log.0.find_prepared_query("tea"), Err(QueryRefusal::Template(_))));
    }
}
