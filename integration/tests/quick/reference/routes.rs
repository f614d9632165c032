//! Checks the methods in `routes.md` against a running agent, and the operations in `openapi.yaml` against `routes.md`.

use std::collections::{BTreeMap, BTreeSet};

use tribune_integration::{Request, TestNode};

use super::page::{Page, cells};

const EXTENSIONS: &str = "/v1/tribune/";

/// Served in front of the router, which therefore does not answer `OPTIONS` for it.
const UNROUTED: &str = "/v1/tribune/services/{name}/datacenters";

/// The methods of each path.
type Operations = BTreeMap<String, BTreeSet<String>>;

#[test]
fn the_page_lists_the_methods_that_an_agent_allows() {
    let node = TestNode::start().unwrap();
    let mut documented = documented_routes();
    documented.retain(|path, _| path.starts_with("/v1/") && path != UNROUTED);
    assert!(documented.len() > 100, "only {} routes were found in routes.md", documented.len());
    for (path, methods) in documented {
        let response = Request::new("OPTIONS", &path.replace(['{', '}'], "")).send(node.http()).unwrap();
        let allowed = response.header("allow").unwrap_or_default().split(',').filter(|method| *method != "OPTIONS");
        assert_eq!(methods, allowed.map(str::to_owned).collect(), "the methods of {path} in routes.md");
    }
}

#[test]
fn openapi_describes_exactly_the_extension_routes() {
    let mut documented = documented_routes();
    documented.retain(|path, _| path.starts_with(EXTENSIONS));
    assert_eq!(openapi_operations(), documented);
}

/// Finds endpoints that bypass the route table, as those of the WAN layer do.
#[test]
fn openapi_covers_every_extension_path_in_the_sources() {
    let operations = openapi_operations();
    for source in crate::reference::product_sources() {
        for literal in crate::reference::literals(&source, EXTENSIONS) {
            let fixed = literal.split(['{', '?']).next().unwrap();
            let is_described = operations.keys().any(|path| path.split('{').next() == Some(fixed));
            assert!(is_described || fixed == EXTENSIONS, "{literal} is missing in openapi.yaml");
        }
    }
}

fn documented_routes() -> Operations {
    let mut routes = Operations::new();
    for line in Page::read("routes.md").text.lines() {
        if let [methods, path, _, _] = cells(line)[..]
            && path.starts_with("`/")
        {
            let listed = routes.entry(path.trim_matches('`').to_owned()).or_default();
            listed.extend(methods.split(", ").map(str::to_owned));
        }
    }
    routes
}

fn openapi_operations() -> Operations {
    let mut operations = Operations::new();
    let mut path = "";
    let specification = Page::read("openapi.yaml").text;
    for key in specification.lines().filter_map(|line| line.strip_suffix(':')) {
        if key.starts_with("  /") {
            path = key.trim();
        } else if let Some(method @ ("get" | "put" | "post" | "delete" | "patch")) = key.strip_prefix("    ") {
            operations.entry(path.to_owned()).or_default().insert(method.to_uppercase());
        }
    }
    operations
}
