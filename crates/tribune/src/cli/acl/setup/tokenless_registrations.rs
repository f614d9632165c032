//! Reports registrations made without a token, which `default_policy = "deny"` would reject.

use std::collections::BTreeSet;

use tribune_client::Client;
use tribune_client::acl::{self, RefusalsBody};

use super::agent_access::Agents;
use crate::cli::acl::object::ANONYMOUS_ID;

/// Describes the registrations and the fix. Returns an empty string if there are none.
pub(super) async fn describe(manager: &Client, agents: &Agents) -> String {
    // Consul does not count denials.
    let refusals = manager.query(&acl::refusals()).await.map(|response| response.value).unwrap_or_default();
    let of_agents = agents.reached.iter().flat_map(|agent| {
        let services = agent.services_without_token.iter();
        services.map(|(id, name)| (name.clone(), format!("service {id} on {}", agent.node)))
    });
    let nodes = agents.reached.iter().map(|agent| agent.node.as_str()).collect();
    format_registrations(&of_agents.collect(), &nodes, &refusals)
}

/// Formats the report. `services` pairs the name of each agent service with its description. `agents` are the nodes
/// that just received their tokens.
fn format_registrations(
    services: &BTreeSet<(String, String)>,
    agents: &BTreeSet<&str>,
    refusals: &RefusalsBody,
) -> String {
    let mut found: Vec<String> = services.iter().map(|(_, description)| description.clone()).collect();
    let written = refusals.refusals.iter().filter(|refusal| {
        refusal.accessor_id == ANONYMOUS_ID
            && refusal.access == "write"
            && ["node", "service"].contains(&refusal.resource.as_str())
    });
    for refusal in written {
        let is_named = |name: &str| match refusal.resource.as_str() {
            "node" => agents.contains(name),
            _ => services.iter().any(|(service, _)| service == name),
        };
        let others = refusal.names.iter().filter(|name| !is_named(name));
        found.extend(others.map(|name| format!("{} {name}, registered directly by an application", refusal.resource)));
    }

    if found.is_empty() {
        return String::new();
    }
    format!(
        "Registered without a token, which default_policy = \"deny\" will not allow:\n   {}\nRegister each with a \
         token that has write access: tribune acl token create -service-identity=NAME\n",
        found.join("\n   ")
    )
}

#[cfg(test)]
mod tests {
    use tribune_client::acl::RefusalBody;

    use super::*;

    #[test]
    fn tokenless_registrations_are_listed_once() {
        let refusal = |accessor: &str, resource: &str, access: &str, names: &[&str]| RefusalBody {
            accessor_id: accessor.to_owned(),
            resource: resource.to_owned(),
            access: access.to_owned(),
            names: names.iter().map(ToString::to_string).collect(),
            ..RefusalBody::default()
        };
        let refusals = vec![
            refusal(ANONYMOUS_ID, "service", "write", &["web", "legacy"]),
            refusal(ANONYMOUS_ID, "node", "write", &["n1", "printer"]),
            refusal(ANONYMOUS_ID, "service", "read", &["seen"]),
            refusal("other", "service", "write", &["known"]),
        ];
        let refusals = RefusalsBody { refusals, ..RefusalsBody::default() };
        let services = BTreeSet::from([("web".to_owned(), "service web-1 on n1".to_owned())]);
        let expected = "\
Registered without a token, which default_policy = \"deny\" will not allow:
   service web-1 on n1
   service legacy, registered directly by an application
   node printer, registered directly by an application
Register each with a token that has write access: tribune acl token create -service-identity=NAME
";
        assert_eq!(format_registrations(&services, &BTreeSet::from(["n1"]), &refusals), expected);
        assert_eq!(format_registrations(&BTreeSet::new(), &BTreeSet::new(), &RefusalsBody::default()), "");
    }
}
