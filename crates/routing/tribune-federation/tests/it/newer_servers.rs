//! A client agent whose server runs a later version, and responds with variants and fields that it lacks.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use serde_json::{Value, json};
use tribune_core::acl::{Access, DefaultPolicy, Resource, TokenSecret};
use tribune_core::{AgentCommand, Authority, AuthorizeError, CallError, Catalog as _, NodeName};
use tribune_rpc::calls::{ProvisionalReply, decode_message, encode_message};
use tribune_rpc::forward::response_body::full_body;
use tribune_rpc::{DownPolicy, ForwardingConfig, Uplink, UplinkAuthorizerConfig};

use crate::world::{World, dc};

const TTL: Duration = Duration::from_secs(30);

/// Returns an agent whose server sends this reply to every call, and a handle to change the reply.
fn agent(reply: Value, down_policy: DownPolicy) -> (World, Uplink, Arc<Mutex<Value>>) {
    let world = World::default();
    let reply = Arc::new(Mutex::new(reply));
    let current = Arc::clone(&reply);
    world.put("dc1", "a", move |_: Request<Bytes>| {
        let body = encode_message(&*current.lock().unwrap()).unwrap();
        std::future::ready(Response::new(full_body(body)))
    });

    let transport = world.transport("dc1");
    let discovery = world.discovery("dc1");
    let node = NodeName::new("n").unwrap();
    let acls = UplinkAuthorizerConfig { default_policy: DefaultPolicy::Allow, down_policy, token_ttl: TTL };
    let uplink = Uplink::with_access_control(dc("dc1"), node, transport, discovery, ForwardingConfig::default(), acls);
    (world, uplink, reply)
}

fn token(default: &str, rules: &[Value]) -> Value {
    json!({"Ok": {"Token": {"default": default, "rules": rules, "added": true}}})
}

#[tokio::test(start_paused = true)]
async fn an_unknown_resource_is_skipped_and_an_unknown_level_denies() {
    let rules = [
        json!({"resource": "Later", "name": "", "is_prefix": true, "level": "Write"}),
        json!({"resource": "Service", "name": "", "is_prefix": true, "level": "Write"}),
        json!({"resource": "Service", "name": "db", "is_prefix": false, "level": "Later"}),
    ];
    let (_world, uplink, _) = agent(token("Deny", &rules), DownPolicy::Deny);
    let authority = uplink.authorizer().authorize(&TokenSecret::new("secret")).await.unwrap();
    assert!(authority.allows(Resource::Service, "web", Access::Write));
    assert!(!authority.allows(Resource::Service, "db", Access::Read));
    assert!(!authority.allows(Resource::Key, "web", Access::Read));
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_token_gets_neither_the_down_policy_nor_its_cached_rights() {
    let secret = TokenSecret::new("secret");
    for down_policy in [DownPolicy::Allow, DownPolicy::ExtendCache] {
        for later in [json!({"Ok": "Suspended"}), json!({"Err": {"Later": "reason"}}), token("Later", &[])] {
            let (world, uplink, reply) = agent(token("Allow", &[]), down_policy);
            let authorizer = uplink.authorizer();
            authorizer.authorize(&secret).await.unwrap();

            *reply.lock().unwrap() = later;
            tokio::time::sleep(TTL).await;
            let result = authorizer.authorize(&secret).await;
            assert!(matches!(result, Err(AuthorizeError::Call(CallError::Denied(_)))), "{result:?}");
            assert_eq!(world.sent().len(), 2);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_undecodable_outcome_of_a_write_is_unknown_and_is_not_retried() {
    for later in [json!({"Ok": "Later"}), json!({"Ok": {"Refused": "Later"}}), json!({"Err": {"Later": "reason"}})] {
        let (world, uplink, reply) = agent(later, DownPolicy::Deny);
        let catalog = uplink.catalog();
        let command = || AgentCommand::Leave(NodeName::new("n").unwrap());
        let result = catalog.propose(command(), &Authority::Anonymous).await;
        assert!(matches!(result, Err(CallError::Unknown(_))), "{result:?}");
        assert_eq!(world.sent().iter().filter(|sent| sent.uri.starts_with("/rpc/propose")).count(), 1);

        *reply.lock().unwrap() = json!({"Ok": "Applied"});
        catalog.propose(command(), &Authority::Anonymous).await.unwrap();
    }
}

#[test]
fn an_unknown_record_of_a_provisional_catalog_is_skipped() {
    let sent = encode_message(&json!({"Records": [{"Later": 1}, {"Topic": ["Nodes", 7]}]})).unwrap();
    let reply: ProvisionalReply = decode_message(&sent).unwrap();
    assert!(matches!(&reply, ProvisionalReply::Records(records) if records.len() == 1), "{reply:?}");
}
