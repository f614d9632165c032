//! Checks the paths and permissions in `docs/reference/routes.md` against the route table. `UPDATE=1` rewrites them.
//!
//! Descriptions are written by hand. The `reference` integration test checks the methods against a running agent.

use std::fs;
use std::path::Path;

use http::Method;
use tribune_api::routes::{ApiRoute, ROUTES, RouteAccess};

#[test]
fn the_reference_lists_every_route_with_its_permission() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/routes.md");
    let page = fs::read_to_string(&file).unwrap();
    let mut unlisted: Vec<&ApiRoute> = ROUTES.iter().collect();
    let mut expected = String::new();
    for line in page.split_inclusive('\n') {
        match line.split('|').map(str::trim).collect::<Vec<_>>()[..] {
            ["", methods, path, _, description, ""] if path.starts_with("`/") => {
                let Some(route) = ROUTES.iter().find(|route| path_cell(route) == path) else {
                    continue;
                };
                unlisted.retain(|other| *other != route);
                expected += &render_row(methods, route, description);
            }
            _ => expected += line,
        }
    }

    expected.extend(unlisted.iter().map(|route| render_row("GET", route, "")));
    if std::env::var_os("UPDATE").is_some() {
        fs::write(&file, &expected).unwrap();
    } else {
        let missing_in = |text: &str, line: &str| !text.lines().any(|other| other == line);
        let removed: Vec<_> = page.lines().filter(|line| missing_in(&expected, line)).collect();
        let added: Vec<_> = expected.lines().filter(|line| missing_in(&page, line)).collect();
        assert!(page == expected, "routes.md is out of date; UPDATE=1 replaces {removed:#?} with {added:#?}");
    }

    let incomplete: Vec<_> = expected.lines().filter(|line| line.ends_with("|  |")).collect();
    assert!(incomplete.is_empty(), "complete these rows of routes.md and move them to a section: {incomplete:#?}");
}

fn path_cell(route: &ApiRoute) -> String {
    format!("`{}`", route.pattern.replace("{*", "{"))
}

fn render_row(methods: &str, route: &ApiRoute, description: &str) -> String {
    let access_of = |method: &str| route.access(&method.parse::<Method>().unwrap());
    let mut accesses: Vec<_> = methods.split(", ").map(access_of).collect();
    accesses.dedup();
    let permission = match accesses[..] {
        [RouteAccess::Open] => "none".to_owned(),
        [RouteAccess::AclWriteOrFirst] => "`acl:write`".to_owned(),
        [RouteAccess::ByName] => "by name".to_owned(),
        [RouteAccess::Needs(resource, access)] => format!("`{resource}:{}`", access.as_str()),
        [RouteAccess::OwnNode(resource, access)] => format!("`{resource}:{}` on the agent", access.as_str()),
        _ => panic!("{methods} of {} need different permissions: split the row in routes.md", route.pattern),
    };
    format!("| {methods} | {} | {permission} | {description} |\n", path_cell(route))
}
