//! Prepared query templates, whose fields are rendered from the requested name.

use super::interpolation::TemplateVariables;
use super::{
    FailoverTarget, PreparedQueryDefinition, QueryRefusal, QueryTemplateSpec, ServiceQuery, TEMPLATE_NAME_BYTES_MAX,
    TEXT_BYTES_MAX,
};
use crate::model::SmallMap;
use crate::name_pattern::NamePattern;

/// A compiled template. Rendering fails only if a size limit is exceeded.
#[derive(Debug, Clone)]
pub struct QueryTemplate {
    regexp: Option<NamePattern>,
    prefix: String,
    remove_empty_tags: bool,
}

impl QueryTemplate {
    pub(super) fn new(query: &PreparedQueryDefinition, spec: &QueryTemplateSpec) -> Result<Self, String> {
        let regexp = match spec.regexp.as_str() {
            "" => None,
            text => {
                let compiled = NamePattern::new(text);
                Some(compiled.map_err(|error| format!("Bad Regexp: error parsing regexp: {error}"))?)
            }
        };
        let mut bytes_left = TEXT_BYTES_MAX;
        for (field, text) in template_texts(&query.service) {
            TemplateVariables::default()
                .interpolate(text, &mut bytes_left)
                .map_err(|error| error.message(text, &field))?;
        }
        let prefix = query.name.to_string();
        Ok(Self { regexp, prefix, remove_empty_tags: spec.remove_empty_tags })
    }

    /// Renders the query for the requested `name`.
    pub fn render(&self, service: &ServiceQuery, name: &str) -> Result<ServiceQuery, QueryRefusal> {
        if name.len() > TEMPLATE_NAME_BYTES_MAX {
            return Err(QueryRefusal::FilledTooLong);
        }

        let mut variables = TemplateVariables { name, prefix: &self.prefix, groups: Vec::new() };
        if let Some(groups) = self.regexp.as_ref().and_then(|regexp| regexp.captures(name)) {
            variables.groups = groups.iter().map(|group| group.map_or("", |group| group.as_str())).collect();
        }

        let mut bytes_left = TEXT_BYTES_MAX;
        // Every other error was ruled out when the template was compiled.
        let mut fill =
            |text: &str| variables.interpolate(text, &mut bytes_left).map_err(|_| QueryRefusal::FilledTooLong);
        let mut list = |texts: &[String]| texts.iter().map(|text| fill(text)).collect::<Result<Vec<_>, _>>();
        let datacenters = list(&service.datacenters)?;
        let ignore_check_ids = list(&service.ignore_check_ids)?;
        let mut tags = list(&service.tags)?;
        if self.remove_empty_tags {
            tags.retain(|tag| !tag.is_empty());
        }

        let mut pairs = |pairs: &SmallMap| -> Result<SmallMap, QueryRefusal> {
            pairs.iter().map(|(key, value)| Ok((key.clone(), fill(value)?.into()))).collect()
        };
        let node_meta = pairs(&service.node_meta)?;
        let service_meta = pairs(&service.service_meta)?;
        let mut targets = Vec::with_capacity(service.targets.len());
        for target in &service.targets {
            targets.push(FailoverTarget { peer: fill(&target.peer)?, datacenter: fill(&target.datacenter)? });
        }

        Ok(ServiceQuery {
            service: fill(&service.service)?,
            datacenters,
            ignore_check_ids,
            near: fill(&service.near)?,
            tags,
            node_meta,
            service_meta,
            sameness_group: fill(&service.sameness_group)?,
            targets,
            peer: fill(&service.peer)?,
            ..*service
        })
    }
}

/// Returns all strings that may contain variables, with their field names.
fn template_texts(service: &ServiceQuery) -> Vec<(String, &str)> {
    let mut texts = vec![("Service.Service".to_owned(), service.service.as_str())];
    let lists = [
        ("Failover.Datacenters", &service.datacenters),
        ("IgnoreCheckIDs", &service.ignore_check_ids),
        ("Tags", &service.tags),
    ];
    for (name, list) in lists {
        let list = list.iter().enumerate();
        texts.extend(list.map(|(at, text)| (format!("Service.{name}[{at}]"), text.as_str())));
    }

    for (at, target) in service.targets.iter().enumerate() {
        texts.push((format!("Service.Failover.Targets[{at}].Peer"), &target.peer));
        texts.push((format!("Service.Failover.Targets[{at}].Datacenter"), &target.datacenter));
    }

    texts.push(("Service.SamenessGroup".to_owned(), &service.sameness_group));
    texts.push(("Service.Peer".to_owned(), &service.peer));
    texts.push(("Service.Near".to_owned(), &service.near));
    for (name, pairs) in [("NodeMeta", &service.node_meta), ("ServiceMeta", &service.service_meta)] {
        texts.extend(pairs.iter().map(|(key, text)| (format!("Service.{name}[{key}]"), text.as_str())));
    }
    texts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn template(name: &str, regexp: &str, service: ServiceQuery) -> Result<(QueryTemplate, ServiceQuery), String> {
        let spec = QueryTemplateSpec { regexp: regexp.into(), remove_empty_tags: true };
        let query = PreparedQueryDefinition {
            name: name.into(),
            service: service.clone(),
            ..PreparedQueryDefinition::default()
        };
        QueryTemplate::new(&query, &spec).map(|template| (template, service))
    }

    fn filled(text: &str, name: &str) -> String {
        let service = ServiceQuery { service: text.into(), ..ServiceQuery::default() };
        let (template, service) = template("geo-db-", "^geo-db-(.*?)-([^-]+?)$", service).unwrap();
        template.render(&service, name).unwrap().service
    }

    #[test]
    fn variables_are_interpolated_from_the_name() {
        let name = "geo-db-customer-primary";
        for (text, expected) in [
            ("${name.full}", name),
            ("${ name.prefix }", "geo-db-"),
            ("${name.suffix}", "customer-primary"),
            ("a-${match(1)}-${match(2)}-z", "a-customer-primary-z"),
            ("${match(0)}", name),
            ("${match(3)}x", "x"),
            ("$${match(1)} $5 {}", "${match(1)} $5 {}"),
            ("${agent.segment}", ""),
            ("", ""),
        ] {
            assert_eq!(filled(text, name), expected, "{text}");
        }
        assert_eq!(filled("${match(1)}", "geo-db-x"), "");
    }

    #[test]
    fn sameness_groups_and_targets_are_rendered() {
        let query = |text: &str| ServiceQuery {
            sameness_group: text.into(),
            peer: text.into(),
            targets: vec![FailoverTarget { peer: text.into(), datacenter: text.into() }],
            ..ServiceQuery::default()
        };
        let (compiled, service) = template("in-", "", query("${name.suffix}")).unwrap();
        assert_eq!(compiled.render(&service, "in-fra"), Ok(query("fra")));
        assert!(template("in-", "", query("${x}")).unwrap_err().contains("Service.Failover.Targets[0].Peer"));
    }

    #[test]
    fn all_query_fields_are_interpolated() {
        let service = ServiceQuery {
            service: "${match(1)}".into(),
            datacenters: vec!["dc-${match(2)}".into()],
            near: "${match(1)}".into(),
            tags: vec!["${match(2)}".into(), "${match(9)}".into()],
            node_meta: [("k".into(), "${match(1)}".into())].into_iter().collect(),
            only_passing: true,
            nearest_n: 3,
            ..ServiceQuery::default()
        };
        let (template, service) = template("", "^(.)(.)$", service).unwrap();
        let filled = template.render(&service, "ab").unwrap();
        assert_eq!((filled.service.as_str(), filled.near.as_str()), ("a", "a"));
        assert_eq!((filled.datacenters, filled.tags), (vec!["dc-b".to_owned()], vec!["b".to_owned()]));
        assert_eq!(filled.node_meta.get("k").unwrap(), "a");
        assert!(filled.only_passing && filled.nearest_n == 3);
    }

    #[test]
    fn rendered_template_size_is_limited() {
        let service = |times: usize| ServiceQuery {
            service: "${match(1)}".repeat(times),
            tags: vec!["${match(1)}".to_owned(); times],
            ..ServiceQuery::default()
        };

        let name = "x".repeat(TEMPLATE_NAME_BYTES_MAX);
        let fill = |times, name: &str| {
            let (template, service) = template("", "(.*)", service(times)).unwrap();
            template.render(&service, name)
        };
        assert_eq!(fill(32, &name).unwrap().service.len(), TEXT_BYTES_MAX / 2);
        assert_eq!(fill(33, &name), Err(QueryRefusal::FilledTooLong));
        assert_eq!(fill(1, &format!("{name}x")), Err(QueryRefusal::FilledTooLong));

        let query = PreparedQueryDefinition { service: service(3_000), ..PreparedQueryDefinition::default() };
        assert_eq!(query.compile_template().unwrap_err(), QueryRefusal::TooLong);
    }

    #[test]
    fn invalid_templates_return_consul_errors() {
        let refused = |text: &str| {
            let service = ServiceQuery { tags: vec![text.into()], ..ServiceQuery::default() };
            template("", "", service).unwrap_err()
        };
        assert_eq!(refused("${match(x"), "Bad format '${match(x' in Service.Tags[0]: parse error: syntax error");
        assert_eq!(
            refused("${foo.bar}"),
            "Bad evaluation for '${foo.bar}' in Service.Tags[0]: 1:3: unknown variable accessed: foo.bar"
        );
        assert!(refused("${}").contains("syntax error") && refused("${match(-1)}").contains("syntax error"));
        let bad = template("", "(", ServiceQuery::default()).unwrap_err();
        assert!(bad.starts_with("Bad Regexp: error parsing regexp:"), "{bad}");
        assert!(template("", &"a{1000}".repeat(50), ServiceQuery::default()).is_err());
    }
}
