//! The protocol-independent wait behind every blocking read.
//!
//! A wait ends when a watched topic changes, when the caller's rights change, or at its timeout. The caller is then
//! authorized again. The returned index covers both the data and the rights, so a change to either between two requests
//! is not missed. It does not reveal changes to names that the caller may not read.
//!
//! [`Watch`] waits for catalog topics; [`reauthorize_after`] waits for anything else.

use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::future::{Either, select, select_all};

use crate::acl::{Access, Resource};
use crate::authority::Authority;
use crate::catalog::{AuthorizeError, Authorizer, Catalog, ReadConsistency};
use crate::ids::{FoldedName, Index};
use crate::state::{State, Topic, View};

/// How long a server waits for an index that it has not reached before it assumes that the index comes from elsewhere.
/// A client may have obtained it from a server that is slightly ahead.
pub const UNKNOWN_INDEX_WAIT_MAX: Duration = Duration::from_millis(500);

/// Stands in for a service that the caller cannot see. No service has this name, so it never changes.
static NO_SERVICE: LazyLock<Topic> = LazyLock::new(|| Topic::Service(FoldedName::new("")));
/// Stands in for keys that the caller cannot see.
static ALL_KEYS: LazyLock<Topic> = LazyLock::new(|| Topic::Prefix("".into()));

/// The topics that a response depends on.
#[derive(Debug, Clone)]
pub struct WatchedTopics {
    /// The topic being read. Usually the only one.
    subject: Topic,
    /// Topics that only filter or sort it.
    others: Vec<Topic>,
}

/// One wait of a blocking read.
#[derive(Clone, Copy)]
pub struct Watch<'a> {
    /// A catalog that holds the whole state: a server's own.
    pub catalog: &'a dyn Catalog,
    /// Resolves the caller's token.
    pub authorizer: &'a dyn Authorizer,
    /// The topics to wait for.
    pub topics: &'a WatchedTopics,
    /// The required consistency of the resulting state.
    pub consistency: ReadConsistency,
}

/// The result of a [`Watch`].
#[derive(Debug, Clone)]
pub struct WatchOutcome {
    /// The state to respond from.
    pub state: Arc<State>,
    /// The caller's rights after the wait.
    pub authority: Authority,
}

impl WatchedTopics {
    /// Returns the topics of a response that depends on `subject` alone.
    pub fn new(subject: Topic) -> Self {
        Self { subject, others: Vec::new() }
    }

    /// Adds a topic that the response depends on.
    pub fn add_topic(&mut self, topic: Topic) {
        self.others.push(topic);
    }

    /// Returns the topic that is read.
    pub fn subject(&self) -> &Topic {
        &self.subject
    }

    /// Returns the index to report to the caller: the later of [`WatchedTopics::data_index`] and
    /// [`WatchedTopics::rights_index`].
    pub fn visible_index(&self, view: View<'_>) -> Index {
        self.data_index(view).max(self.rights_index(view))
    }

    /// Returns the index of the last change to the data, as far as the caller may know; zero if it has never changed.
    /// It is the same for callers with equal rights.
    pub fn data_index(&self, view: View<'_>) -> Index {
        self.visible_topics(view).fold(Index(0), |latest, topic| latest.max(view.state().index_of(topic)))
    }

    /// Like [`WatchedTopics::data_index`], but without the coordinates that only sort the response, and without the
    /// topics that stand in for hidden names. Those change for reasons that are unrelated to the request.
    pub fn subject_index(&self, view: View<'_>) -> Index {
        let others = self.others.iter().filter(|topic| **topic != Topic::Coordinates);
        let topics = std::iter::once(&self.subject).chain(others).filter(|topic| visible_topic(topic, view) == *topic);
        topics.fold(Index(0), |latest, topic| latest.max(view.state().index_of(topic)))
    }

    /// Returns when the caller's rights last changed, or zero for a single key. A key is returned whole or denied,
    /// so its index stays its `ModifyIndex`.
    pub fn rights_index(&self, view: View<'_>) -> Index {
        if matches!(self.subject, Topic::Key(_)) { Index(0) } else { view.authority().rights_index(view.state()) }
    }

    fn visible_topics<'a>(&'a self, view: View<'_>) -> impl Iterator<Item = &'a Topic> {
        std::iter::once(&self.subject).chain(&self.others).map(move |topic| visible_topic(topic, view))
    }
}

impl Watch<'_> {
    /// Waits until a topic has an index above `after` or the caller's rights change, for at most `wait`.
    ///
    /// # Errors
    ///
    /// [`AuthorizeError::UnknownToken`] if the caller's token no longer exists, and [`AuthorizeError::Call`] if there
    /// is no state of the required consistency.
    pub async fn wait(self, caller: &Authority, after: Index, wait: Duration) -> Result<WatchOutcome, AuthorizeError> {
        let Self { catalog, authorizer, topics, consistency } = self;
        let changes = {
            // In a block, so that the wait does not keep an old state alive.
            let state = catalog.read(&topics.subject, ReadConsistency::Stale, caller).await?;
            select_all(topics.visible_topics(state.view(caller)).map(|topic| match consistency {
                ReadConsistency::Stale => catalog.wait_for_change(topic, after, wait, caller),
                ReadConsistency::Default | ReadConsistency::Consistent => {
                    catalog.wait_for_current(topic, after, wait, caller)
                }
            }))
        };
        let changed = unless_rights_change(authorizer, caller, changes).await.map(|it| it.0);
        let state = match changed.transpose()? {
            Some(state) if consistency != ReadConsistency::Consistent => state,
            Some(_) | None => catalog.read(&topics.subject, consistency, caller).await?,
        };

        // After the read, so that the rights are not older than the state.
        Ok(WatchOutcome { state, authority: authorizer.renew(caller).await? })
    }
}

/// Runs `wait` and then authorizes the caller again. If the caller's rights change first, `wait` is cancelled and its
/// output is `None`.
///
/// # Errors
///
/// [`AuthorizeError::UnknownToken`] if the caller's token no longer exists.
pub async fn reauthorize_after<T>(
    authorizer: &dyn Authorizer,
    caller: &Authority,
    wait: impl Future<Output = T>,
) -> Result<(Option<T>, Authority), AuthorizeError> {
    let output = unless_rights_change(authorizer, caller, wait).await;
    Ok((output, authorizer.renew(caller).await?))
}

async fn unless_rights_change<T>(
    authorizer: &dyn Authorizer,
    caller: &Authority,
    wait: impl Future<Output = T>,
) -> Option<T> {
    let wait = pin!(wait);
    if !matches!(caller, Authority::Token(_)) {
        return Some(wait.await);
    }
    match select(wait, authorizer.wait_for_change(caller)).await {
        Either::Left((output, _)) => Some(output),
        Either::Right(_) => None,
    }
}

/// Returns the topic whose index the caller may know in place of that of `topic`. It is the same for a name that is
/// hidden and for one that does not exist.
fn visible_topic<'a>(topic: &'a Topic, view: View<'_>) -> &'a Topic {
    let Authority::Token(token) = view.authority() else { return topic };
    let may_read = |resource, name: &str| token.rights.allows(resource, name, Access::Read);
    match topic {
        Topic::Service(name) if !may_read(Resource::Service, name.as_str()) => {
            if !token.rights.may_allow_any_spelling(Resource::Service, name, Access::Read) {
                &NO_SERVICE
            } else if view.service(name.as_str()).is_some() {
                topic
            } else {
                &Topic::Catalog
            }
        }
        // The name may be the id of a node that the caller can read.
        Topic::Node(name) if !may_read(Resource::Node, name.as_str()) && view.node(name.as_str()).is_none() => {
            &Topic::Catalog
        }
        Topic::NodeSessions(name) if !may_read(Resource::Session, name.as_str()) => &Topic::Sessions,
        Topic::Session(_) if !may_read(Resource::Session, "") => &Topic::Sessions,
        Topic::Key(key) if !may_read(Resource::Key, key.as_str()) => &ALL_KEYS,
        Topic::Prefix(prefix) if !may_read(Resource::Key, prefix) => &ALL_KEYS,
        Topic::Service(_)
        | Topic::Node(_)
        | Topic::NodeSessions(_)
        | Topic::Session(_)
        | Topic::Key(_)
        | Topic::Prefix(_)
        | Topic::Catalog
        | Topic::Nodes
        | Topic::Services
        | Topic::Checks
        | Topic::Autopilot
        | Topic::Coordinates
        | Topic::Queries
        | Topic::Acl
        | Topic::GlobalAcl
        | Topic::Sessions
        | Topic::Leases
        | Topic::Federation
        | Topic::Traffic
        | Topic::Config => topic,
    }
}
