//! The leader checks the token of a write against its own ACLs, whichever state the write was authorized with.

use std::sync::Arc;

use tribune_auth::CatalogAuthorizer;
use tribune_core::acl::{
    AccessLevel, AclChange, AclId, AclKey, AclObject, AclPolicy, AclToken, DefaultPolicy, Grants, Resource, Rule,
    TokenSecret,
};
use tribune_core::state::AccessScope;
use tribune_core::{Authorizer, Command, CommandOutcome, DatacenterName, Timestamp};
use tribune_raft::Error;

use crate::harness::cluster::Cluster;
use crate::harness::{propose, put_key};

fn id() -> AclId {
    AclId::new("6ba7b810-9dad-11d1-80b4-00c04fd430c8").unwrap()
}

fn put(object: AclObject, is_new: bool) -> Command {
    Command::Acl(Box::new(AclChange::Put { object, is_new }))
}

fn policy_for(prefix: &str) -> AclObject {
    let rules = vec![Rule::prefix(Resource::Key, prefix, AccessLevel::Write)];
    let (description, text) = Default::default();
    AclObject::Policy(AclPolicy { id: id(), name: "writer".into(), description, text, rules, datacenters: Vec::new() })
}

fn token() -> AclObject {
    AclObject::Token(AclToken {
        accessor: id(),
        secret: TokenSecret::new("secret").into(),
        description: String::new(),
        roles: Vec::new(),
        grants: Grants { policies: vec![id()], ..Grants::default() },
        is_local: false,
        auth_method: None,
        created: Timestamp(0),
        expires: None,
        origin: Default::default(),
    })
}

#[tokio::test(start_paused = true)]
async fn a_write_that_was_authorized_before_a_revocation_is_rejected() {
    let cluster = Cluster::bootstrap(3).await;
    let servers = [cluster.get(cluster.leader().await), cluster.get(cluster.follower().await)];
    propose(servers[1], put(policy_for(""), true)).await;
    propose(servers[1], put(token(), true)).await;
    let scope = AccessScope { datacenter: DatacenterName::new("dc1").unwrap(), default: DefaultPolicy::Deny };
    let authorizer = CatalogAuthorizer::new(Arc::new(servers[1].clone()), scope);
    let earlier = authorizer.authorize(&TokenSecret::new("secret")).await.unwrap();

    propose(servers[0], put(policy_for("kept/"), false)).await;
    for (number, server) in servers.iter().enumerate() {
        let kept = server.propose(&earlier, put_key(&format!("kept/{number}"), "1")).await;
        assert_eq!(kept, Ok(CommandOutcome::Applied));
        let lost = server.propose(&earlier, put_key("lost", "1")).await;
        assert!(matches!(lost, Err(Error::Denied(_))), "{lost:?}");
    }

    propose(servers[0], Command::Acl(Box::new(AclChange::Remove(vec![AclKey::Token(id())])))).await;
    assert_eq!(servers[1].propose(&earlier, put_key("kept/0", "2")).await, Err(Error::TokenDeleted));
    propose(servers[0], put(token(), true)).await;
    for server in servers {
        // The second write would change nothing, which tells the caller the current value.
        for value in ["2", "1"] {
            assert_eq!(server.propose(&earlier, put_key("kept/0", value)).await, Err(Error::TokenDeleted));
        }
    }
    cluster.end().await;
}
