//! Tests that callers from whom nothing is hidden share one rendering, and that each gets what its own view produces.

use http_body_util::BodyExt;
use tribune_auth::CatalogAuthorizer;
use tribune_core::acl::{
    AccessLevel, AclChange, AclId, AclObject, AclPolicy, AclToken, Grants, PolicyTemplate, Resource, Rule,
};
use tribune_core::state::AccessScope;
use tribune_core::{Deregistration, DeregistrationTarget, Timestamp};

use super::*;

pub(super) async fn datacenter_with_acls(default: DefaultPolicy) -> Arc<DatacenterContext> {
    let open = datacenter().await;
    let scope = AccessScope { datacenter: open.config.name.clone(), default };
    let authorizer = Arc::new(CatalogAuthorizer::new(Arc::new(open.replica.clone()), scope));
    Arc::new(DatacenterContext::new(open.replica.clone(), authorizer, open.config.clone()))
}

pub(super) async fn apply(dc: &DatacenterContext, command: Command) {
    assert_eq!(dc.replica.propose(&Authority::Unrestricted, command).await.unwrap(), CommandOutcome::Applied);
}

/// Creates or replaces one token for each set of rules, and returns their authorities.
pub(super) async fn put_tokens(dc: &DatacenterContext, rule_sets: Vec<Vec<Rule>>) -> Vec<Authority> {
    let secrets: Vec<_> = (0..rule_sets.len()).map(|number| TokenSecret::new(format!("secret {number}"))).collect();
    let mut put = Vec::new();
    for (number, rules) in rule_sets.into_iter().enumerate() {
        let id = AclId::new(&format!("6ba7b810-9dad-11d1-80b4-{number:012}")).unwrap();
        put.push(AclObject::Token(AclToken {
            accessor: id.clone(),
            secret: secrets[number].clone().into(),
            description: String::new(),
            roles: Vec::new(),
            grants: Grants { policies: vec![id.clone()], ..Grants::default() },
            is_local: false,
            auth_method: None,
            created: Timestamp(0),
            expires: None,
            origin: Default::default(),
        }));
        let name = format!("policy-{number}").into();
        let (description, text, datacenters) = Default::default();
        put.push(AclObject::Policy(AclPolicy { id, name, description, text, rules, datacenters }));
    }
    apply(dc, Command::Acl(Box::new(AclChange::Copy { put, removed: Vec::new() }))).await;
    secrets.iter().map(|secret| dc.authorizer.cached(secret).unwrap()).collect()
}

/// Parses rules such as `node:*` and `-service:web`, where `*` marks a prefix and `-` denies.
pub(super) fn rules(text: &str) -> Vec<Rule> {
    let parse = |word: &str| {
        let level = if word.starts_with('-') { AccessLevel::Deny } else { AccessLevel::Read };
        let (resource, name) = word.trim_start_matches('-').split_once(':').unwrap();
        let rule = Rule::exact(Resource::parse(resource).unwrap(), name.trim_end_matches('*'), level);
        Rule { is_prefix: name.ends_with('*'), ..rule }
    };
    text.split_whitespace().map(parse).collect()
}

pub(super) fn register(node: &str, service: &str) -> Command {
    let instance = ServiceInstance::new(InstanceId::new(service).unwrap(), ServiceName::new(service).unwrap());
    let node = Node::new(NodeName::new(node).unwrap(), "10.0.0.1");
    Command::from(Registration { service: Some(instance), ..Registration::new(node) })
}

pub(super) fn deregister(node: &str) -> Command {
    Command::Deregister(Deregistration { node: NodeName::new(node).unwrap(), target: DeregistrationTarget::Node })
}

pub(super) fn shared_query() -> CacheableQuery {
    CacheableQuery { reads_only_catalog: true, ..query() }
}

fn instance_names(view: View<'_>) -> Result<Vec<u8>, ApiError> {
    let names = view.instances(SERVICE).map(|it| format!("{}/{} ", it.node.value.name, it.service.value.name));
    Ok(names.collect::<String>().into_bytes())
}

fn catalog_names(view: View<'_>) -> Result<Vec<u8>, ApiError> {
    let nodes = view.nodes().map(|node| format!("{} ", node.name()));
    Ok(nodes.chain(view.services().map(|service| format!("{} ", service.name()))).collect::<String>().into_bytes())
}

pub(super) fn options_of(caller: &Authority, index: Index) -> EffectiveReadOptions {
    EffectiveReadOptions { authority: caller.clone(), ..read_options(index.0, TIMEOUT) }
}

pub(super) async fn execute(
    dc: &DatacenterContext,
    mut query: CacheableQuery,
    options: &EffectiveReadOptions,
    render: Renderer,
) -> CachedRendering {
    let state = dc.read_state(options).await.unwrap();
    dc.execute_query(&mut query, options, state, render).await.unwrap()
}

/// Returns the headers and the body of a `?cached` read.
async fn response_to(dc: &DatacenterContext, query: CacheableQuery, caller: &Authority, render: &Renderer) -> String {
    let options = EffectiveReadOptions { cached: true, ..options_of(caller, Index(0)) };
    let rendering = execute(dc, query, &options, Arc::clone(render)).await;
    let (mut head, body) = dc.to_response(&rendering, &options, false).await.into_parts();
    head.headers.remove(LAST_CONTACT);
    format!("{:?} {:?}", head.headers, body.collect().await.unwrap().to_bytes())
}

#[tokio::test]
async fn two_hundred_identities_cost_one_rendering_per_change() {
    let dc = datacenter_with_acls(DefaultPolicy::Deny).await;
    apply(&dc, register("n1", SERVICE)).await;
    let identities = (0..200).map(|number| PolicyTemplate::Service.rules(&format!("client-{number}")));
    let narrow = (0..50).map(|number| rules(&format!("service:web node:n* key:{number}")));
    let callers = put_tokens(&dc, identities.chain(narrow).collect()).await;
    let renderings = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&renderings);
    let render: Renderer = Arc::new(move |view: View<'_>| {
        counter.fetch_add(1, Ordering::Relaxed);
        instance_names(view)
    });

    let mut index = Index(0);
    for (round, node) in ["n2", "n3", "n4"].into_iter().enumerate() {
        let options: Vec<_> = callers.iter().map(|caller| options_of(caller, index)).collect();
        let reads = options.iter().map(|options| execute(&dc, shared_query(), options, Arc::clone(&render)));
        let responses = match index {
            Index(0) => futures::future::join_all(reads).await,
            _ => tokio::join!(futures::future::join_all(reads), apply(&dc, register(node, SERVICE))).0,
        };
        assert_eq!(renderings.load(Ordering::Relaxed), round + 1);
        assert!(responses.iter().all(|it| Arc::ptr_eq(&it.rendered.json, &responses[0].rendered.json)));
        assert_eq!(responses[0].text().split_whitespace().count(), round + 1);
        index = responses[0].index;
    }
}

#[tokio::test]
async fn a_shared_response_equals_the_response_of_the_callers_own_view() {
    let services = ["", "service:*", "service:web", "service:Web", "service:* -service:WEB", "service:* -service:db"];
    let nodes = ["", "node:*", "node:n1", "node:n*", "node:* -node:n2", "node:* -node:Hidden"];
    let mut rule_sets: Vec<_> = services.iter().flat_map(|it| nodes.map(|of| rules(&format!("{it} {of}")))).collect();
    let reads: [(Topic, Renderer); 2] = [
        (Topic::Service(FoldedName::new(SERVICE)), Arc::new(instance_names)),
        (Topic::Catalog, Arc::new(catalog_names)),
    ];
    for default in [DefaultPolicy::Deny, DefaultPolicy::Allow] {
        let dc = datacenter_with_acls(default).await;
        for change in [
            register("n1", "db"),
            register("n1", "web"),
            register("hidden", "web"),
            register("n2", "Web"),
            deregister("hidden"),
            deregister("n1"),
            deregister("n2"),
        ] {
            apply(&dc, change).await;
            // Each token gets other rights, and another one is the first to ask.
            rule_sets.rotate_left(5);
            let callers = put_tokens(&dc, rule_sets.clone()).await;
            for (caller, (topic, render)) in callers.iter().flat_map(|it| reads.iter().map(move |read| (it, read))) {
                let slow = CacheableQuery::new("/slow", &format!("{topic:?}"), topic.clone());
                let fast = CacheableQuery::new("/fast", &format!("{topic:?}"), topic.clone());
                let fast = CacheableQuery { reads_only_catalog: true, ..fast };
                for _miss_then_hit in 0..2 {
                    let expected = response_to(&dc, slow.clone(), caller, render).await;
                    assert_eq!(response_to(&dc, fast.clone(), caller, render).await, expected, "{caller:?}");
                }
            }
        }
    }
}

#[tokio::test]
async fn a_waiting_caller_leaves_the_shared_rendering_when_something_is_hidden() {
    let dc = datacenter_with_acls(DefaultPolicy::Deny).await;
    apply(&dc, register("n1", SERVICE)).await;
    let callers = put_tokens(&dc, vec![rules("service:* node:*"), rules("service:web node:n*")]).await;
    let read = async |caller: usize, index| {
        let query = CacheableQuery { wakes_on: WakeCondition::SubjectChange, ..shared_query() };
        execute(&dc, query, &options_of(&callers[caller], index), Arc::new(instance_names)).await
    };
    let index = read(1, Index(0)).await.index;

    let (all, some, ()) = tokio::join!(read(0, index), read(1, index), apply(&dc, register("hidden", SERVICE)));
    assert_eq!((all.text().as_str(), all.rendered.is_filtered), ("hidden/web n1/web ", false));
    assert_eq!((some.text().as_str(), some.rendered.is_filtered), ("n1/web ", true));

    let narrowed = vec![rules("service:* node:* -node:n1"), rules("service:web node:n*")];
    let (revoked, _) = tokio::join!(read(0, all.index), put_tokens(&dc, narrowed));
    assert_eq!((revoked.text().as_str(), revoked.rendered.is_filtered), ("hidden/web ", true));
    assert!(revoked.index > all.index);
}

#[tokio::test]
async fn a_check_of_one_provisional_catalog_does_not_hold_for_another() {
    let dc = datacenter_with_acls(DefaultPolicy::Deny).await;
    let callers = put_tokens(&dc, vec![rules("service:* node:* key:a"), rules("service:web node:n*")]).await;
    let mut texts = Vec::new();
    for (caller, node) in callers.iter().zip(["hidden", "n1"]) {
        let mut state = ProvisionalCatalog::new(&dc.replica.state(), 7).state().clone();
        state.apply(Index(1000), &register(node, SERVICE));
        let options = options_of(caller, Index(0));
        let rendering = dc.execute_query(&mut shared_query(), &options, state.into(), Arc::new(instance_names)).await;
        texts.push(rendering.unwrap().text());
    }
    assert_eq!(texts, ["hidden/web ", "n1/web "]);
}

#[tokio::test]
async fn callers_that_read_everything_share_a_rendering_of_remote_records() {
    let dc = datacenter_with_acls(DefaultPolicy::Deny).await;
    let rule_sets = ["node:* service:* key:a", "node:* service:* key:b", "node:* service:* -service:db"];
    let mut bodies = Vec::new();
    for (number, authority) in put_tokens(&dc, rule_sets.map(rules).to_vec()).await.into_iter().enumerate() {
        let is_shared = crate::read::shared_rendering::reads_whole_catalog(&authority);
        let key = ResponseKey { authority, query: "remote".to_owned(), is_provisional: false };
        let prepare =
            || PreparedRendering { is_large: false, render: move |_: &AtomicBool| Ok(number.to_string().into_bytes()) };
        let entry = dc.response_cache.entry(key).await;
        let rendering = dc.render_version(entry, 7, is_shared, &RenderingClient::any(), prepare).await.unwrap();
        assert!(!rendering.is_cache_hit, "a hit would reveal the request of another caller");
        bodies.push(rendering.rendered.json.plain.clone());
    }
    assert_eq!(bodies, ["0", "0", "2"]);
}
