//! Tokens, policies, roles, auth methods and binding rules in Consul's records.

use serde_json::Value;
use sha2::{Digest, Sha256};
use smol_str::SmolStr;
use tribune_api::acl::{AuthMethodConfig, builtin_policies, parse_rules};
use tribune_core::acl::{
    AclId, AclObject, AclPolicy, AclRole, AclToken, AuthMethod, BindType, BindingRule, GLOBAL_MANAGEMENT, Grants,
    NodeIdentity, OIDC_METHOD, PolicyTemplate, ServiceIdentity, TemplatedPolicy, TokenLocality, TokenSecret,
};
use tribune_core::state::AclTable;

use super::value::{ConsulValue, RecordFields, record};
use super::{RecordError, msgpack, record_type};

pub(super) const LEGACY_TOKEN: &str = "legacy tokens must be converted in Consul first";

/// Reads a record of one of the five ACL types.
pub(super) fn read_object(record_type: u8, fields: RecordFields<'_>) -> Result<AclObject, RecordError> {
    match record_type {
        record_type::TOKEN => read_token(fields).map(AclObject::Token),
        record_type::POLICY => read_policy(fields).map(AclObject::Policy),
        record_type::ROLE => Ok(AclObject::Role(AclRole {
            id: fields.parsed("ID", AclId::new)?,
            name: fields.string("Name")?,
            description: fields.string("Description")?,
            grants: read_grants(fields)?,
        })),
        record_type::AUTH_METHOD => read_auth_method(fields).map(AclObject::AuthMethod),
        _ => read_binding_rule(fields).map(AclObject::BindingRule),
    }
}

fn read_token(fields: RecordFields<'_>) -> Result<AclToken, RecordError> {
    if !fields.text("Rules")?.is_empty() || fields.text("AccessorID")?.is_empty() {
        return Err(RecordError::rejected(LEGACY_TOKEN));
    }
    let secret: SmolStr = fields.string("SecretID")?;
    if secret.is_empty() {
        return Err(RecordError::rejected("it has no secret"));
    }

    let mut grants = read_grants(fields)?;
    let roles: Vec<_> = read_links(fields, "Roles")?;
    // As in Consul, the legacy type counts only on a token without other grants.
    if fields.text("Type")? == "management" && grants.is_empty() && roles.is_empty() {
        grants.policies.push(GLOBAL_MANAGEMENT);
    }

    Ok(AclToken {
        accessor: fields.parsed("AccessorID", AclId::new)?,
        secret: TokenSecret::new(secret).into(),
        description: fields.string("Description")?,
        roles,
        grants,
        is_local: fields.flag("Local")?,
        auth_method: Some(fields.string::<SmolStr>("AuthMethod")?).filter(|name| !name.is_empty()),
        created: fields.time("CreateTime")?.unwrap_or_default(),
        expires: fields.time("ExpirationTime")?,
        origin: Default::default(),
    })
}

fn read_links(fields: RecordFields<'_>, name: &str) -> Result<Vec<AclId>, RecordError> {
    fields.each(name, |link| link.parsed("ID", AclId::new))
}

fn read_grants(fields: RecordFields<'_>) -> Result<Grants, RecordError> {
    Ok(Grants {
        policies: read_links(fields, "Policies")?,
        service_identities: fields.each("ServiceIdentities", |it| {
            Ok(ServiceIdentity { service: it.string("ServiceName")?, datacenters: it.strings("Datacenters")? })
        })?,
        node_identities: fields.each("NodeIdentities", |it| {
            Ok(NodeIdentity { node: it.string("NodeName")?, datacenter: it.string("Datacenter")? })
        })?,
        templated_policies: fields.each("TemplatedPolicies", |it| {
            // The HTTP API spells the variable in lowercase.
            let variables = it.nested("TemplateVariables")?;
            let variable = if variables.get("Name").is_zero() { "name" } else { "Name" };
            Ok(TemplatedPolicy {
                template: it.parsed("TemplateName", |name| PolicyTemplate::parse(name).ok_or("unknown template"))?,
                name: variables.string(variable)?,
                datacenters: it.strings("Datacenters")?,
            })
        })?,
    })
}

fn read_policy(fields: RecordFields<'_>) -> Result<AclPolicy, RecordError> {
    let id = fields.parsed("ID", AclId::new)?;
    let name = fields.string("Name")?;
    let description = fields.string("Description")?;
    if let Some(builtin) = builtin_policies().into_iter().find(|builtin| builtin.id == id) {
        return Ok(AclPolicy { name, description, ..builtin });
    }
    if fields.number::<u64>("Syntax")? != 0 {
        return Err(RecordError::rejected("it uses the legacy rule syntax"));
    }
    let text = fields.string("Rules")?;
    let rules = fields.parsed("Rules", parse_rules)?;
    Ok(AclPolicy { id, name, description, text, rules, datacenters: fields.strings("Datacenters")? })
}

fn read_auth_method(fields: RecordFields<'_>) -> Result<AuthMethod, RecordError> {
    let kind: SmolStr = fields.string("Type")?;
    let config = fields.get("Config").to_json();
    // Only Consul Enterprise has this type, with other rules for redirects and for the lifetime of tokens.
    if kind == OIDC_METHOD {
        return Err(RecordError::Unsupported("create those of type oidc again with `tribune acl auth-method create`"));
    }
    if !AuthMethodConfig::TYPES.contains(&kind.as_str()) {
        return Err(RecordError::Unsupported("Tribune has only the types jwt, kubernetes and oidc"));
    }

    AuthMethodConfig::decode(&kind, &config).map_err(RecordError::Rejected)?;
    let locality = fields.text("TokenLocality")?;
    Ok(AuthMethod {
        name: fields.string("Name")?,
        kind,
        display_name: fields.string("DisplayName")?,
        description: fields.string("Description")?,
        token_ttl: fields.duration("MaxTokenTTL")?,
        token_locality: [TokenLocality::Local, TokenLocality::Global].into_iter().find(|it| it.as_str() == locality),
        config: config.to_string(),
        origin: Default::default(),
    })
}

fn read_binding_rule(fields: RecordFields<'_>) -> Result<BindingRule, RecordError> {
    let bind_type = |text: &str| BindType::ALL.into_iter().find(|it| it.as_str() == text).ok_or("unknown type");
    Ok(BindingRule {
        id: fields.parsed("ID", AclId::new)?,
        description: fields.string("Description")?,
        auth_method: fields.string("AuthMethod")?,
        selector: fields.string("Selector")?,
        bind_type: fields.parsed("BindType", bind_type)?,
        bind_name: fields.string("BindName")?,
        template_variable: fields.nested("BindVars")?.string("Name")?,
    })
}

/// Builds the record of a token whose secret is known.
pub(super) fn write_token<'a>(token: &'a AclToken, secret: &'a TokenSecret, acl: &'a AclTable) -> ConsulValue<'a> {
    let roles = token.roles.iter().filter_map(|id| Some(record! {"ID": id.as_str(), "Name": &acl.role(id)?.name}));
    let fields = record! {
        "AccessorID": token.accessor.as_str(),
        "SecretID": secret.expose_secret(),
        "Description": &token.description,
        "Roles": ConsulValue::from_list(roles),
        "Local": token.is_local,
        "AuthMethod": token.auth_method.as_ref(),
        "ExpirationTime": token.expires,
        "CreateTime": token.created,
    };
    with_hash(fields.with(write_grants(&token.grants, acl)))
}

pub(super) fn write_policy(policy: &AclPolicy) -> ConsulValue<'_> {
    with_hash(record! {
        "ID": policy.id.as_str(),
        "Name": &policy.name,
        "Description": &policy.description,
        "Rules": &policy.text,
        "Datacenters": ConsulValue::from_list(&policy.datacenters),
    })
}

pub(super) fn write_role<'a>(role: &'a AclRole, acl: &'a AclTable) -> ConsulValue<'a> {
    let fields = record! {"ID": role.id.as_str(), "Name": &role.name, "Description": &role.description};
    with_hash(fields.with(write_grants(&role.grants, acl)))
}

fn write_grants<'a>(grants: &'a Grants, acl: &'a AclTable) -> ConsulValue<'a> {
    let policies =
        grants.policies.iter().filter_map(|id| Some(record! {"ID": id.as_str(), "Name": &acl.policy(id)?.name}));
    let services = grants.service_identities.iter().map(|it| {
        record! {"ServiceName": &it.service, "Datacenters": ConsulValue::from_list(&it.datacenters)}
    });
    let nodes = grants.node_identities.iter().map(|it| record! {"NodeName": &it.node, "Datacenter": &it.datacenter});

    // Consul has neither that template nor the port that it opens.
    let known = grants.templated_policies.iter().filter(|policy| policy.template != PolicyTemplate::Metrics);
    let templated = known.map(|it| {
        record! {
            "TemplateName": it.template.as_str(),
            "TemplateVariables": record! {"Name": &it.name},
            "Datacenters": ConsulValue::from_list(&it.datacenters),
        }
    });

    record! {
        "Policies": ConsulValue::from_list(policies),
        "ServiceIdentities": ConsulValue::from_list(services),
        "NodeIdentities": ConsulValue::from_list(nodes),
        "TemplatedPolicies": ConsulValue::from_list(templated),
    }
}

/// Adds the content hash. Consul caches parsed policies by it, so policies with the same hash would share their rules.
fn with_hash(fields: ConsulValue<'_>) -> ConsulValue<'_> {
    let mut encoded = Vec::new();
    msgpack::encode(&fields, &mut encoded);
    fields.with(record! {"Hash": ConsulValue::Bytes(Sha256::digest(encoded).to_vec().into())})
}

pub(super) fn write_auth_method(method: &AuthMethod) -> ConsulValue<'_> {
    record! {
        "Name": &method.name,
        "Type": &method.kind,
        "DisplayName": &method.display_name,
        "Description": &method.description,
        "MaxTokenTTL": method.token_ttl,
        "TokenLocality": method.token_locality.map(TokenLocality::as_str),
        "Config": serde_json::from_str::<Value>(&method.config).ok(),
    }
}

pub(super) fn write_binding_rule(rule: &BindingRule) -> ConsulValue<'_> {
    record! {
        "ID": rule.id.as_str(),
        "Description": &rule.description,
        "AuthMethod": &rule.auth_method,
        "Selector": &rule.selector,
        "BindType": rule.bind_type.as_str(),
        "BindName": &rule.bind_name,
        "BindVars": record! {"Name": &rule.template_variable},
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_export_omits_the_template_that_consul_lacks() {
        let policy = |template| TemplatedPolicy { template, name: Default::default(), datacenters: Vec::new() };
        let grants = Grants { templated_policies: PolicyTemplate::ALL.map(policy).to_vec(), ..Grants::default() };
        let mut encoded = Vec::new();
        msgpack::encode(&write_grants(&grants, &AclTable::default()), &mut encoded);
        let text = String::from_utf8_lossy(&encoded);
        assert!(text.contains("builtin/dns") && !text.contains("builtin/metrics"), "{text}");
    }
}
