//! Validation and interpolation of bind names, which contain placeholders for claims, such as `${value.x}`.

use super::auth_method::BindType;
use super::grants::{PolicyTemplate, is_identity_name, is_node_identity_name};

/// Maximum lengths of role and policy names, in bytes.
const ROLE_NAME_BYTES_MAX: usize = 256;
const POLICY_NAME_BYTES_MAX: usize = 128;

/// Substituted for every claim value during validation.
const SAMPLE_VALUE: &str = "x";

/// An invalid bind name. The messages match Consul's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidBindName {
    /// An unclosed `${`.
    #[error("invalid BindName: parse error: syntax error")]
    Unclosed,
    /// A placeholder refers to an unknown claim.
    #[error("invalid BindName: unknown variable accessed: {0}")]
    UnknownVariable(String),
    /// No claim values can produce a valid name.
    #[error("invalid BindName")]
    Never,
    /// The name is invalid after interpolating the claims.
    #[error("computed {:?} bind name for bind target is invalid: {name:?}", .kind.as_str())]
    Computed {
        /// The bind type.
        kind: BindType,
        /// The interpolated name.
        name: String,
    },
}

/// The name template of a binding rule.
#[derive(Debug, Clone, Copy)]
pub struct BindName<'a> {
    /// The bind type.
    pub kind: BindType,
    /// The template text.
    pub text: &'a str,
}

impl BindName<'_> {
    /// Checks that the template can produce a valid name from the available claims.
    pub fn validate(self, has_value: impl Fn(&str) -> bool) -> Result<(), InvalidBindName> {
        let name = interpolate(self.text, |value| has_value(value).then_some(SAMPLE_VALUE))?;
        if self.kind.accepts(&name) { Ok(()) } else { Err(InvalidBindName::Never) }
    }

    /// Returns the names that the template can produce, as a pattern with `*` in place of each claim.
    pub(crate) fn pattern(self) -> Result<String, InvalidBindName> {
        interpolate(self.text, |_| Some("*"))
    }

    /// Interpolates the lowercased claim values. Missing values are treated as empty.
    pub fn compute<'v>(self, value: impl Fn(&str) -> Option<&'v str>) -> Result<String, InvalidBindName> {
        let name = interpolate(self.text, |name| Some(value(name).unwrap_or_default()))?;
        if self.kind.accepts(&name) { Ok(name) } else { Err(InvalidBindName::Computed { kind: self.kind, name }) }
    }
}

impl BindType {
    /// Returns whether `name` is valid for this bind type.
    pub(crate) fn accepts(self, name: &str) -> bool {
        let is_plain = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        match self {
            Self::Service => is_identity_name(name),
            Self::Node => is_node_identity_name(name),
            Self::Role => (1..=ROLE_NAME_BYTES_MAX).contains(&name.len()) && is_plain(name),
            Self::Policy => {
                (1..=POLICY_NAME_BYTES_MAX).contains(&name.len())
                    && name.splitn(2, '/').all(|part| !part.is_empty() && is_plain(part))
            }
            Self::TemplatedPolicy => PolicyTemplate::parse(name).is_some(),
        }
    }
}

/// Substitutes `${value.x}`; `$${` escapes `${`. Only ASCII is lowercased, because Unicode case mapping could make a
/// value collide with another name.
fn interpolate<'v>(text: &str, value: impl Fn(&str) -> Option<&'v str>) -> Result<String, InvalidBindName> {
    let mut filled = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("${") {
        if let Some(before) = before.strip_suffix('$') {
            filled.push_str(before);
            filled.push_str("${");
            rest = after;
            continue;
        }
        filled.push_str(before);
        let (variable, after) = after.split_once('}').ok_or(InvalidBindName::Unclosed)?;
        let variable = variable.trim();
        let found = value(variable).ok_or_else(|| InvalidBindName::UnknownVariable(variable.to_owned()))?;
        filled.push_str(&found.to_ascii_lowercase());
        rest = after;
    }

    filled.push_str(rest);
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_bind_name_templates_are_rejected() {
        use BindType::{Node, Policy, Role, Service, TemplatedPolicy};
        for (kind, text, expected) in [
            (Service, "x-${ value.user }", Ok(())),
            (Service, "${value.user}${value.user}-1", Ok(())),
            (Role, "My-${value.user}", Ok(())),
            (Policy, "team/${value.user}", Ok(())),
            (TemplatedPolicy, "builtin/service", Ok(())),
            (TemplatedPolicy, "builtin/none", Err(InvalidBindName::Never)),
            (Service, "Web", Err(InvalidBindName::Never)),
            (Node, "a b", Err(InvalidBindName::Never)),
            (Role, "My Role", Err(InvalidBindName::Never)),
            (Policy, "a/b/c", Err(InvalidBindName::Never)),
            (Service, "$value", Err(InvalidBindName::Never)),
            (Service, "$${value.user}", Err(InvalidBindName::Never)),
            (Service, "${value.user", Err(InvalidBindName::Unclosed)),
            (Service, "${value.none}", Err(InvalidBindName::UnknownVariable("value.none".into()))),
            (Service, "${list.user}", Err(InvalidBindName::UnknownVariable("list.user".into()))),
        ] {
            assert_eq!(BindName { kind, text }.validate(|name| name == "value.user"), expected, "{text}");
        }
    }

    #[test]
    fn interpolated_claims_must_form_a_valid_name() {
        let name = |value: &'static str| {
            let bound = BindName { kind: BindType::Node, text: "n-${value.user}" };
            bound.compute(|name| (name == "value.user").then_some(value)).map_err(|error| error.to_string())
        };
        assert_eq!(name("Ann"), Ok("n-ann".to_owned()));
        let refused = r#"computed "node" bind name for bind target is invalid: "n-al ice""#;
        assert_eq!(name("Al ice"), Err(refused.to_owned()));
        // Interpolated values are not expanded again, and non-ASCII letters are never folded to ASCII.
        for value in ["", "a/b", "a\n", "${value.user}", "\u{212a}", "-", &"a".repeat(256).leak()[..]] {
            assert!(name(value).is_err(), "{value:?}");
        }
    }
}
