//! Tests for the choice of token in catalog writes, and for ACL denials.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use tribune_core::acl::TokenSecret;
use tribune_core::{
    AgentCommand, Authority, AuthorizeError, CheckDefinition, CheckId, CheckSpec, HealthStatus, Node, NodeName,
    Registration,
};
use tribune_local::{Config, FileDefinitions, LocalAgent, LocalAgentTasks, StoreLocation, SyncAuthorizer, SyncToken};

use crate::datacenter::{Datacenter, node};
use crate::{check, eventually, instance, memory, service, ttl};

/// Shows each token as it is.
struct Tokens;

impl SyncAuthorizer for Tokens {
    fn reader(&self) -> Authority {
        Authority::Unrestricted
    }

    fn writer<'a>(&'a self, token: &'a SyncToken) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
        Box::pin(async move {
            let secret = match token {
                SyncToken::Agent => TokenSecret::new("agent"),
                SyncToken::File => TokenSecret::new("file"),
                SyncToken::Client(secret) => secret.clone().unwrap_or(TokenSecret::new("default")),
            };
            Ok(Authority::Bearer(secret))
        })
    }
}

pub(crate) async fn start(config: Config, catalog: &Arc<Datacenter>) -> (LocalAgent, LocalAgentTasks) {
    let definitions = FileDefinitions { services: vec![(service("written"), Vec::new())], ..Default::default() };
    let started = LocalAgent::start_with_authorizer(config, catalog.clone(), Arc::new(Tokens), || 1, definitions);
    let started = started.await.unwrap();
    catalog.eventually("the file's service is known", |catalog| catalog.has_service("written")).await;
    started
}

fn bearer(agent: &LocalAgent, token: &str) -> LocalAgent {
    agent.with_token(Some(TokenSecret::new(token)))
}

/// Returns the proposals since the last call.
pub(crate) fn proposals(catalog: &Datacenter) -> Vec<String> {
    std::mem::take(&mut *catalog.proposals.lock().unwrap())
}

fn of_service(check: CheckSpec, service: &str) -> CheckSpec {
    CheckSpec { service_id: Some(instance(service)), ..check }
}

#[tokio::test(start_paused = true)]
async fn each_registration_is_written_with_its_token() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    let at_start = proposals(&catalog);
    assert!(at_start.contains(&"agent:".to_owned()) && at_start.contains(&"file: +written".to_owned()), "{at_start:?}");

    agent.register_service(service("plain"), vec![], false).await.unwrap();
    bearer(&agent, "a").register_service(service("web"), vec![ttl("c", 600)], false).await.unwrap();
    bearer(&agent, "b").register_check(of_service(ttl("other", 600), "web")).await.unwrap();
    assert_eq!(proposals(&catalog), ["default: +plain", "a: +web +c", "b: +other"]);

    // A check that was registered with another token uses the service's token only while it fails.
    agent.update_ttl(&CheckId::new("c").unwrap(), HealthStatus::Passing, "").await.unwrap();
    agent.wait_for_sync().await;
    proposals(&catalog);
    bearer(&agent, "new").register_service(service("web"), vec![], false).await.unwrap();
    assert_eq!(proposals(&catalog), ["new: +web +other"]);
    agent.deregister_check(&CheckId::new("other").unwrap()).await.unwrap();
    agent.deregister_service(&instance("web")).await.unwrap();
    assert_eq!(proposals(&catalog), ["b: -other", "new: -web"]);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_service_that_is_denied_before_its_node_exists_is_sent_again() {
    let catalog = Datacenter::new();
    catalog.is_holding.send_replace(true);
    catalog.denied.lock().unwrap().insert("a");
    let definitions = FileDefinitions::default();
    let started = LocalAgent::start_with_authorizer(memory(), catalog.clone(), Arc::new(Tokens), || 1, definitions);
    let (agent, running) = started.await.unwrap();

    // The first full sync is writing the node by then, and has not seen the service.
    tokio::time::sleep(Duration::from_millis(10)).await;
    let release = async {
        tokio::time::sleep(Duration::from_millis(10)).await;
        catalog.is_holding.send_replace(false);
    };
    let application = bearer(&agent, "a");
    tokio::join!(application.register_service(service("web"), vec![], false), release).0.unwrap();
    assert!(!catalog.has_service("web"));

    catalog.denied.lock().unwrap().clear();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(catalog.has_service("web"));
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_check_that_recovers_during_the_write_of_its_service_is_written_last() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    agent.register_service(service("web"), vec![], false).await.unwrap();
    bearer(&agent, "b").register_check(of_service(ttl("other", 600), "web")).await.unwrap();

    catalog.is_holding.send_replace(true);
    let recover = async {
        tokio::time::sleep(Duration::from_millis(10)).await;
        agent.update_ttl(&CheckId::new("other").unwrap(), HealthStatus::Passing, "").await.unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
        catalog.is_holding.send_replace(false);
    };
    let owner = bearer(&agent, "a");
    let (registered, ()) = tokio::join!(owner.register_service(service("web"), vec![], false), recover);
    registered.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let written = proposals(&catalog);
    assert_eq!(written.last().unwrap(), "b: +other", "{written:?}");
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn node_checks_precede_a_service_and_replaced_checks_follow_it() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    agent.register_service(service("web"), vec![ttl("old", 600)], false).await.unwrap();
    agent.wait_for_sync().await;
    proposals(&catalog);

    let pause = agent.pause_sync();
    agent.register_check(ttl("disk", 600)).await.unwrap();
    agent.register_service(service("web"), vec![ttl("new", 600)], true).await.unwrap();
    drop(pause);
    agent.wait_for_sync().await;
    assert_eq!(proposals(&catalog), ["default: +disk", "default: +web +new", "default: -old"]);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn denied_registration_is_retried_only_at_full_sync() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    catalog.denied.lock().unwrap().insert("bad");
    proposals(&catalog);
    bearer(&agent, "bad").register_service(service("web"), vec![ttl("c", 600)], false).await.unwrap();
    agent.register_service(service("good"), vec![], false).await.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(proposals(&catalog), ["bad: +web +c", "default: +good"]);
    assert_eq!(agent.denied_registrations().keys().collect::<Vec<_>>(), ["service web"]);

    tokio::time::sleep(Duration::from_secs(120)).await;
    let again = proposals(&catalog);
    assert!((1..=3).contains(&again.len()) && again.iter().all(|it| it == "bad: +web +c"), "{again:?}");
    catalog.denied.lock().unwrap().clear();
    catalog.eventually("the token has become good", |catalog| catalog.has_service("web")).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(agent.denied_registrations().is_empty());

    // Deregistration falls back to the agent token.
    catalog.denied.lock().unwrap().insert("bad");
    proposals(&catalog);
    agent.deregister_service(&instance("web")).await.unwrap();
    assert_eq!(proposals(&catalog), ["bad: -web", "agent: -web"]);
    assert!(!catalog.has_service("web"));
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_agent_token_reports_failures_but_no_recovery_and_nothing_new() {
    use HealthStatus::{Critical, Passing, Warning};
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    let owner = bearer(&agent, "revoked");
    let id = CheckId::new("c").unwrap();
    owner.register_service(service("web"), vec![ttl("c", 3600)], false).await.unwrap();
    agent.update_ttl(&id, Passing, "").await.unwrap();
    catalog.eventually("the check passes", |catalog| catalog.status("c") == Some(Passing)).await;
    catalog.denied.lock().unwrap().insert("revoked");
    for (local, expected) in [(Warning, Warning), (Critical, Critical), (Warning, Critical), (Passing, Critical)] {
        agent.update_ttl(&id, local, "").await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(catalog.status("c"), Some(expected), "after {local:?}");
    }

    owner.set_maintenance(Some(&instance("web")), true, "").await.unwrap();
    owner.register_service(service("new"), vec![ttl("of-new", 3600)], false).await.unwrap();
    owner.register_check(of_service(ttl("of-web", 3600), "web")).await.unwrap();
    owner.register_check(ttl("of-node", 3600)).await.unwrap();
    tokio::time::sleep(Duration::from_secs(300)).await;

    let statuses = ["_service_maintenance:web", "of-new", "of-web", "of-node"].map(|check| catalog.status(check));
    assert_eq!((statuses, catalog.has_service("new")), ([Some(Critical), None, None, None], false));
    running.stop().await;
}

/// Otherwise an alias would expose data that only the agent may read to the caller that registered it.
#[tokio::test(start_paused = true)]
async fn alias_check_reads_with_its_registration_token() {
    let catalog = Datacenter::new();
    let (agent, running) = start(memory(), &catalog).await;
    let alias = CheckDefinition { alias_node: "n2".into(), alias_service: "db".into(), ..CheckDefinition::default() };
    bearer(&agent, "a").register_check(check("alias", alias)).await.unwrap();
    eventually(&agent, "alias", |_, output| output.contains("could not be found")).await;
    assert_eq!(*catalog.readers.lock().unwrap(), BTreeSet::from(["a".to_owned()]));
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_waiting_alias_shows_nothing_after_its_token_is_deleted() {
    struct Revocable(AtomicBool);

    impl SyncAuthorizer for Revocable {
        fn reader(&self) -> Authority {
            Authority::Unrestricted
        }

        fn writer<'a>(&'a self, token: &'a SyncToken) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
            Box::pin(async move {
                if self.0.load(Ordering::Relaxed) {
                    Err(AuthorizeError::UnknownToken)
                } else {
                    Tokens.writer(token).await
                }
            })
        }
    }

    let catalog = Datacenter::new();
    let tokens = Arc::new(Revocable(AtomicBool::new(false)));
    let started =
        LocalAgent::start_with_authorizer(memory(), catalog.clone(), tokens.clone(), || 1, Default::default());
    let (agent, running) = started.await.unwrap();
    let alias = CheckDefinition { alias_node: "n2".into(), ..CheckDefinition::default() };
    bearer(&agent, "a").register_check(check("alias", alias)).await.unwrap();
    eventually(&agent, "alias", |_, output| output.contains("could not be found")).await;

    // The clock is paused, so the alias is waiting again after this.
    tokio::time::sleep(Duration::from_secs(30)).await;
    tokens.0.store(true, Ordering::Relaxed);
    let other = Node::new(NodeName::new("n2").unwrap(), "10.0.0.2");
    catalog.apply(AgentCommand::Register(Box::new(Registration::new(other))));
    eventually(&agent, "alias", |status, output| {
        assert_eq!(status, HealthStatus::Critical, "{output}");
        output.contains("ACL not found")
    })
    .await;
    running.stop().await;
}

#[tokio::test]
async fn tokens_survive_a_restart() {
    let catalog = Datacenter::new();
    let directory = tempfile::tempdir().unwrap();
    let config = || Config::new(node(), StoreLocation::Directory(directory.path().to_owned()));
    let (agent, running) = start(config(), &catalog).await;
    bearer(&agent, "a").register_service(service("web"), vec![ttl("c", 600)], false).await.unwrap();
    bearer(&agent, "b").register_check(ttl("disk", 600)).await.unwrap();
    running.stop().await;

    let empty = Datacenter::new();
    let (_, running) = start(config(), &empty).await;
    empty
        .eventually("all is written again", |catalog| catalog.has_service("web") && catalog.status("disk").is_some())
        .await;

    let written = proposals(&empty);
    assert!(written.contains(&"a: +web +c".to_owned()) && written.contains(&"b: +disk".to_owned()), "{written:?}");
    running.stop().await;
}
