//! Request and response bodies for binding rules, and their validation.

use tribune_core::Versioned;
use tribune_core::acl::{AclId, AclObject, BindName, BindType, BindingRule, PolicyTemplate};
use tribune_core::state::AclTable;

use super::method_config::AuthMethodConfig;
use super::{BindingRuleEntry, TemplatedPolicyVariables, decode_acl_body};
use crate::decode::ObjectDecoder;
use crate::error::ApiError;

/// Request body that creates or updates a binding rule.
#[derive(Debug, Clone, Default)]
pub struct BindingRuleBody {
    id: String,
    description: String,
    auth_method: String,
    selector: String,
    bind_type: String,
    bind_name: String,
    template_variable: String,
}

impl BindingRuleBody {
    /// Decodes a request body.
    pub fn decode(body: &[u8]) -> Result<Self, ApiError> {
        decode_acl_body("BindingRule", body, |fields| {
            let variable = fields.take_nested(&["BindVars"], |value| {
                let mut fields = ObjectDecoder::new(value)?;
                let name = fields.take_text(&["Name"])?;
                fields.finish(name)
            })?;
            Ok(Self {
                id: fields.take_text(&["ID"])?,
                description: fields.take_text(&["Description"])?,
                auth_method: fields.take_text(&["AuthMethod"])?,
                selector: fields.take_text(&["Selector"])?,
                bind_type: fields.take_text(&["BindType"])?,
                bind_name: fields.take_text(&["BindName"])?,
                template_variable: variable.unwrap_or_default(),
            })
        })
    }

    /// Rejects a body whose ID differs from the one in the path. A new rule has no ID yet.
    pub fn require_id(&self, of_path: &str) -> Result<(), ApiError> {
        let refusal = || ApiError::bad_request("BindingRule ID in URL and payload do not match");
        if self.id.is_empty() || self.id.eq_ignore_ascii_case(of_path) { Ok(()) } else { Err(refusal()) }
    }

    /// Returns the updated rule for the ID in the path. The auth method is immutable.
    pub fn into_changed(mut self, id: &str, acl: &AclTable) -> Result<BindingRule, ApiError> {
        let id = AclId::new(id).map_err(|_| ApiError::server_error("Binding Rule ID invalid UUID"))?;
        let old =
            acl.binding_rule(&id).ok_or_else(|| ApiError::server_error(format!("cannot find binding rule {id}")))?;
        if self.auth_method.is_empty() {
            self.auth_method = old.auth_method.to_string();
        } else if !old.auth_method.eq_ignore_ascii_case(&self.auth_method) {
            return Err(ApiError::server_error("the AuthMethod field of an Binding Rule is immutable"));
        }
        self.into_rule(id, acl)
    }

    /// Builds the rule with this ID. Rejects a rule that could never grant anything.
    pub fn into_rule(self, id: AclId, acl: &AclTable) -> Result<BindingRule, ApiError> {
        if self.auth_method.is_empty() {
            return Err(invalid("no AuthMethod is set"));
        }
        let method = acl.auth_method(&self.auth_method).ok_or_else(|| {
            ApiError::server_error(format!("cannot find auth method with name {:?}", self.auth_method))
        })?;
        if self.bind_type.is_empty() {
            return Err(invalid("no BindType is set"));
        }

        let bind_type = BindType::ALL.into_iter().find(|kind| kind.as_str() == self.bind_type);
        let bind_type = bind_type.ok_or_else(|| invalid(&format!("unknown BindType {:?}", self.bind_type)))?;
        if self.bind_name.is_empty() {
            return Err(invalid("no BindName is set"));
        }

        let config = AuthMethodConfig::of_method(method).map_err(|reason| invalid(&reason))?;
        if !self.selector.is_empty() {
            config.validate_selector(&self.selector).map_err(|error| {
                ApiError::server_error(format!("invalid Binding Rule: Selector is invalid: {error}"))
            })?;
        }

        let check = |kind, text: &str| {
            let valid = BindName { kind, text }.validate(|value| config.has_variable(value));
            valid.map_err(|reason| invalid(&reason.to_string()))
        };
        check(bind_type, &self.bind_name)?;

        let needs_name = bind_type == BindType::TemplatedPolicy
            && PolicyTemplate::parse(&self.bind_name).is_some_and(PolicyTemplate::needs_name);
        if needs_name {
            if self.template_variable.is_empty() {
                return Err(invalid(&format!("{} requires a Name in BindVars", self.bind_name)));
            }
            check(BindType::Service, &self.template_variable)?;
        } else if !self.template_variable.is_empty() {
            return Err(invalid("BindVars are only valid for templated policies that take a name"));
        }

        Ok(BindingRule {
            id,
            description: self.description,
            auth_method: method.name.clone(),
            selector: self.selector,
            bind_type,
            bind_name: self.bind_name,
            template_variable: self.template_variable,
        })
    }
}

fn invalid(reason: &str) -> ApiError {
    ApiError::server_error(format!("Invalid Binding Rule: {reason}"))
}

impl BindingRuleEntry {
    /// Returns `None` if the object is not a binding rule.
    pub fn from_stored(stored: &Versioned<AclObject>) -> Option<Self> {
        let AclObject::BindingRule(rule) = &stored.value else { return None };
        let name = rule.template_variable.clone();
        Some(Self {
            id: rule.id.to_string(),
            description: rule.description.clone(),
            auth_method: rule.auth_method.to_string(),
            selector: rule.selector.clone(),
            bind_type: rule.bind_type.as_str().to_owned(),
            bind_name: rule.bind_name.clone(),
            bind_vars: (!name.is_empty()).then_some(TemplatedPolicyVariables { name }),
            create_index: stored.created.0,
            modify_index: stored.modified.0,
        })
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::acl::{AclChange, AuthMethod};
    use tribune_core::{Command, Index, State};

    use super::*;
    use crate::json::{self, Layout};

    const ID: &str = "95b51331-6921-2f0a-e553-43bb3d69f72d";

    fn state() -> State {
        let mut state = State::default();
        let method = AuthMethod {
            name: "j".into(),
            kind: "jwt".into(),
            display_name: String::new(),
            description: String::new(),
            token_ttl: std::time::Duration::ZERO,
            token_locality: None,
            config: r#"{"ClaimMappings":{"name":"user"},"JWTValidationPubKeys":["k"]}"#.to_owned(),
            origin: Default::default(),
        };
        let change = AclChange::Put { object: AclObject::AuthMethod(method), is_new: true };
        state.apply(Index(1), &Command::Acl(Box::new(change)));
        state
    }

    fn rule(body: &str) -> Result<BindingRule, String> {
        let read = || BindingRuleBody::decode(body.as_bytes())?.into_rule(AclId::new(ID).unwrap(), state().acl());
        read().map_err(|error: ApiError| format!("{} {}", error.status, error.message))
    }

    #[test]
    fn binding_rule_round_trips() {
        let text = r#"{"ID":"95b51331-6921-2f0a-e553-43bb3d69f72d","Description":"","AuthMethod":"j","Selector":"value.user == a","BindType":"templated-policy","BindName":"builtin/service","BindVars":{"Name":"${value.user}"},"CreateIndex":3,"ModifyIndex":4}"#;
        let value = AclObject::BindingRule(rule(text).unwrap());
        let stored = Versioned { value, created: Index(3), modified: Index(4) };
        let shown = json::to_vec(&BindingRuleEntry::from_stored(&stored).unwrap(), Layout::Compact).unwrap();
        assert_eq!(String::from_utf8(shown).unwrap(), text);
    }

    #[test]
    fn invalid_binding_rules_return_consul_errors() {
        for (fields, expected) in [
            ("", "500 Invalid Binding Rule: no AuthMethod is set"),
            (r#""AuthMethod":"zz""#, "500 cannot find auth method with name \"zz\""),
            (r#""AuthMethod":"j""#, "500 Invalid Binding Rule: no BindType is set"),
            (r#""AuthMethod":"j","BindType":"zz""#, "500 Invalid Binding Rule: unknown BindType \"zz\""),
            (r#""AuthMethod":"j","BindType":"service""#, "500 Invalid Binding Rule: no BindName is set"),
            (r#""AuthMethod":"j","BindType":"service","BindName":"a b""#, "500 Invalid Binding Rule: invalid BindName"),
            (
                r#""AuthMethod":"j","BindType":"service","BindName":"${value.none}""#,
                "500 Invalid Binding Rule: invalid BindName: unknown variable accessed: value.none",
            ),
            (
                r#""AuthMethod":"j","BindType":"service","BindName":"x","Selector":"list.a==b""#,
                "500 invalid Binding Rule: Selector is invalid: Invalid match operator \"Equal\"",
            ),
            (
                r#""AuthMethod":"j","BindType":"templated-policy","BindName":"builtin/node""#,
                "500 Invalid Binding Rule: builtin/node requires a Name",
            ),
            (r#""X":1"#, "400 BindingRule decoding failed: json: unknown field \"X\""),
        ] {
            let refused = rule(&format!("{{{fields}}}")).unwrap_err();
            assert!(refused.starts_with(expected), "{fields}: {refused}");
        }

        let body = BindingRuleBody::decode(br#"{"BindType":"node","BindName":"n"}"#).unwrap();
        let refused = body.clone().into_changed("x", state().acl()).unwrap_err();
        assert_eq!(refused.message, "Binding Rule ID invalid UUID");
        let refused = body.into_changed(ID, state().acl()).unwrap_err();
        assert_eq!(refused.message, format!("cannot find binding rule {ID}"));
    }
}
