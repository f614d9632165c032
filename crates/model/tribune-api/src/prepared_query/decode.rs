//! Decoding and validation of prepared queries.

use serde_json::Value;
use tribune_core::prepared_query::{FailoverTarget, PreparedQueryDefinition, QueryTemplateSpec, ServiceQuery};

use super::{NAME_PREFIX_MATCH, REDACTED};
use crate::convert::to_pairs;
use crate::decode::{DecodeError, ObjectDecoder, parse_body};
use crate::duration::GoDuration;
use crate::error::ApiError;

/// A prepared query from a request body, before validation.
struct DecodedQuery {
    query: PreparedQueryDefinition,
    template_type: String,
    nearest_n: i64,
}

/// Decodes and validates the prepared query in a request body.
pub fn decode_prepared_query(body: &[u8]) -> Result<PreparedQueryDefinition, ApiError> {
    let DecodedQuery { mut query, template_type, nearest_n } = decode_body(body)?;
    let invalid = |reason: String| ApiError::server_error(format!("Invalid prepared query: {reason}"));
    if query.name.is_empty() && template_type.is_empty() && query.session.is_empty() {
        return Err(invalid("Must be bound to a session".to_owned()));
    }

    if query.token == REDACTED {
        return Err(invalid(format!(
            "Bad Token '{REDACTED}', it looks like a query definition with a redacted token was submitted"
        )));
    }
    if query.service.service.is_empty() {
        return Err(invalid("Must provide a Service name to query".to_owned()));
    }

    query.service.nearest_n =
        u64::try_from(nearest_n).map_err(|_| invalid(format!("Bad NearestN '{nearest_n}', must be >= 0")))?;
    validate_failover(&query.service).map_err(|reason| invalid(reason.to_owned()))?;

    let ttl = match query.dns_ttl.as_str() {
        "" => GoDuration::default(),
        text => text.parse().map_err(|error| invalid(format!("Bad DNS TTL '{text}': {error}")))?,
    };
    if ttl.0 < 0 {
        return Err(invalid(format!("DNS TTL '{}', must be >=0", ttl.0)));
    }

    query.dns_ttl_span = ttl.to_positive_duration().unwrap_or_default();
    match template_type.as_str() {
        "" => query.inactive_template = query.template.take().unwrap_or_default(),
        NAME_PREFIX_MATCH => {}
        kind => return Err(ApiError::server_error(format!("failed compiling template: Bad Template.Type '{kind}'"))),
    }
    Ok(query)
}

/// Checks that the query uses at most one way to fail over, and that each target names one datacenter.
fn validate_failover(service: &ServiceQuery) -> Result<(), &'static str> {
    let has_datacenters = service.nearest_n > 0 || !service.datacenters.is_empty();
    if has_datacenters && !service.targets.is_empty() {
        return Err("Targets cannot be populated with NearestN or Datacenters");
    }
    if !service.sameness_group.is_empty() && (has_datacenters || !service.targets.is_empty()) {
        return Err("SamenessGroup cannot be populated with Failover");
    }
    if !service.sameness_group.is_empty() && !service.peer.is_empty() {
        return Err("SamenessGroup cannot be populated with Peer");
    }
    if service.targets.iter().any(|target| target.peer.is_empty() == target.datacenter.is_empty()) {
        return Err("Each of Targets must have either a Peer or a Datacenter");
    }
    Ok(())
}

fn decode_body(body: &[u8]) -> Result<DecodedQuery, DecodeError> {
    let mut object = ObjectDecoder::new(parse_body(body)?)?;
    // Clients may send back a query they have read; its indexes are ignored.
    object.skip_fields(&["CreateIndex", "ModifyIndex"])?;

    let (template_type, template) = object.take_nested(&["Template"], decode_template)?.unwrap_or_default();
    let (nearest_n, service) = object.take_nested(&["Service"], decode_service_query)?.unwrap_or_default();
    let query = PreparedQueryDefinition {
        id: object.take_text(&["ID"])?.to_lowercase().into(),
        name: object.take_text(&["Name"])?.into(),
        session: object.take_text(&["Session"])?.into(),
        token: object.take_text(&["Token"])?.into(),
        template: Some(template),
        service,
        dns_ttl: object.take_nested(&["DNS"], decode_dns_ttl)?.unwrap_or_default().into(),
        ..PreparedQueryDefinition::default()
    };
    object.finish(DecodedQuery { query, template_type, nearest_n })
}

fn decode_template(value: Value) -> Result<(String, QueryTemplateSpec), DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let kind = object.take_text(&["Type"])?;
    let regexp = object.take_text(&["Regexp"])?;
    let remove_empty_tags = object.take_bool(&["RemoveEmptyTags"])?.unwrap_or(false);
    object.finish((kind, QueryTemplateSpec { regexp, remove_empty_tags }))
}

/// Decodes the service query and its `NearestN`, the number of nearest datacenters to fail over to.
fn decode_service_query(value: Value) -> Result<(i64, ServiceQuery), DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    object.refuse_enterprise()?;

    let (nearest_n, datacenters, targets) = object.take_nested(&["Failover"], decode_failover)?.unwrap_or_default();
    let query = ServiceQuery {
        service: object.take_text(&["Service"])?,
        sameness_group: object.take_text(&["SamenessGroup"])?,
        datacenters,
        targets,
        peer: object.take_text(&["Peer"])?,
        only_passing: object.take_bool(&["OnlyPassing"])?.unwrap_or(false),
        ignore_check_ids: object.take_texts(&["IgnoreCheckIDs"])?,
        near: object.take_text(&["Near"])?,
        tags: object.take_texts(&["Tags"])?,
        node_meta: to_pairs(object.take_text_map(&["NodeMeta"])?),
        service_meta: to_pairs(object.take_text_map(&["ServiceMeta"])?),
        connect: object.take_bool(&["Connect"])?.unwrap_or(false),
        ..ServiceQuery::default()
    };
    object.finish((nearest_n, query))
}

fn decode_failover(value: Value) -> Result<(i64, Vec<String>, Vec<FailoverTarget>), DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let targets = object.take_list(&["Targets"], decode_failover_target)?;
    let datacenters = object.take_texts(&["Datacenters"])?;
    let nearest_n = object.take_integer(&["NearestN"], i64::MIN..=i64::MAX)?.unwrap_or(0);
    object.finish((nearest_n, datacenters, targets))
}

fn decode_failover_target(value: Value) -> Result<FailoverTarget, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    object.refuse_enterprise()?;
    let target = FailoverTarget { peer: object.take_text(&["Peer"])?, datacenter: object.take_text(&["Datacenter"])? };
    object.finish(target)
}

fn decode_dns_ttl(value: Value) -> Result<String, DecodeError> {
    let mut object = ObjectDecoder::new(value)?;
    let ttl = object.take_text(&["TTL"])?;
    object.finish(ttl)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::{Layout, to_vec};
    use crate::prepared_query::PreparedQueryJson;

    #[test]
    fn prepared_query_round_trips() {
        let body = br#"{"ID":"ABC","Name":"q","Session":"","Token":"t",
            "Template":{"Type":"name_prefix_match","Regexp":"^(.*)$","RemoveEmptyTags":true},
            "Service":{"Service":"web","SamenessGroup":"",
            "Failover":{"NearestN":2,"Datacenters":["dc2"],"Targets":null},"OnlyPassing":true,
            "IgnoreCheckIDs":["c"],"Near":"_agent","Tags":["a","!b"],"NodeMeta":{"r":"1"},"ServiceMeta":null,
            "Connect":false,"Peer":"hq"},"DNS":{"TTL":"10s"},"CreateIndex":7,"ModifyIndex":9}"#;
        let query = decode_prepared_query(body).unwrap();
        assert_eq!((query.id.as_str(), query.dns_ttl_span.as_secs()), ("abc", 10));
        let text = String::from_utf8(to_vec(&PreparedQueryJson::from(&query), Layout::Compact).unwrap()).unwrap();
        assert_eq!(decode_prepared_query(text.as_bytes()), Ok(query));
        let expected = String::from_utf8_lossy(body).replace(['\n', ' '], "").replace("ABC", "abc");
        assert_eq!(text, expected.replace(":7,", ":0,").replace(":9}", ":0}"));
    }

    #[test]
    fn failover_modes_are_mutually_exclusive() {
        let decode = |fields: &str| {
            decode_prepared_query(format!(r#"{{"Name":"q","Service":{{"Service":"w",{fields}}}}}"#).as_bytes())
        };
        for fields in [r#""SamenessGroup":"europe""#, r#""Failover":{"Targets":[{"Peer":"a"},{"Datacenter":"b"}]}"#] {
            let query = decode(fields).unwrap();
            assert!(query.service.uses_sameness_fields() && query.text_bytes() > "qw".len());
            let rendered = to_vec(&PreparedQueryJson::from(&query), Layout::Compact).unwrap();
            assert_eq!(decode_prepared_query(&rendered), Ok(query));
        }

        for (fields, expected) in [
            (r#""Failover":{"NearestN":1,"Targets":[{"Peer":"a"}]}"#, "Targets cannot be populated with NearestN"),
            (r#""SamenessGroup":"g","Failover":{"Datacenters":["a"]}"#, "SamenessGroup cannot be populated"),
            (r#""Failover":{"Targets":[{"Peer":"a","Datacenter":"b"}]}"#, "either a Peer or a Datacenter"),
            (r#""Failover":{"Targets":[{}]}"#, "either a Peer or a Datacenter"),
        ] {
            assert!(decode(fields).unwrap_err().message.contains(expected), "{fields}");
        }
    }

    #[test]
    fn invalid_queries_return_consul_errors() {
        for (body, text) in [
            (r#"{}"#, "Invalid prepared query: Must be bound to a session"),
            (r#"{"Name":"q"}"#, "Invalid prepared query: Must provide a Service name to query"),
            (
                r#"{"Name":"q","Service":{"Service":"w","Failover":{"NearestN":-1}}}"#,
                "Invalid prepared query: Bad NearestN '-1', must be >= 0",
            ),
            (
                r#"{"Name":"q","Service":{"Service":"w"},"DNS":{"TTL":"x"}}"#,
                "Invalid prepared query: Bad DNS TTL 'x': time: invalid duration \"x\"",
            ),
            (
                r#"{"Name":"q","Service":{"Service":"w"},"DNS":{"TTL":"-1s"}}"#,
                "Invalid prepared query: DNS TTL '-1000000000', must be >=0",
            ),
            (
                r#"{"Name":"q","Template":{"Type":"foo"},"Service":{"Service":"w"}}"#,
                "failed compiling template: Bad Template.Type 'foo'",
            ),
        ] {
            let error = decode_prepared_query(body.as_bytes()).unwrap_err();
            assert_eq!((error.status, error.message.as_str()), (500, text));
        }

        let unknown = decode_prepared_query(br#"{"Foo":1}"#).unwrap_err();
        assert_eq!(unknown.message, "Request decode failed: json: unknown field \"Foo\"");
    }
}
