//! The fields of objects that hold secrets, and the placeholders that stand for them in a directory.
//!
//! `<hidden>` keeps the stored secret. `<secret:NAME>` takes it from a variable or a file that the caller has set aside
//! for that. A file cannot name any other, or its author could send the caller's token to a health check's target.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;
use tribune_api::acl::METHOD_SECRETS;
use tribune_core::{MASK, SecretUrl};

use super::object::{ObjectContent, ObjectKind};

/// The placeholder for a secret that stays as it is stored.
pub(in crate::cli) const KEPT_SECRET: &str = "<hidden>";

const REFERENCE_START: &str = "<secret:";
const VARIABLE_PREFIX: &str = "TRIBUNE_SECRET_";

/// The headers of checks that are exported. Any other may carry a credential.
const PUBLIC_HEADERS: [&str; 4] = ["accept", "content-type", "host", "user-agent"];

/// The length from which a segment of a check's path is a secret, unless it consists of words.
const RANDOM_SEGMENT_BYTES_MIN: usize = 16;

/// What a file defines, with the secrets that the datacenter has stored.
pub(in crate::cli) struct MergedSecrets {
    /// The content to write.
    pub(in crate::cli) written: ObjectContent,
    /// The same, but with the placeholder where the datacenter does not show its secret.
    pub(in crate::cli) compared: ObjectContent,
    /// The fields that have the placeholder, although nothing is stored in them.
    pub(in crate::cli) missing: Vec<String>,
    /// The fields that have the placeholder, and whose stored secret is not shown.
    pub(in crate::cli) unreadable: Vec<String>,
}

/// Returns the content with the placeholder in place of each secret.
pub(in crate::cli) fn redact(kind: ObjectKind, content: &ObjectContent) -> ObjectContent {
    let mut redacted = content.clone();
    for pointer in secret_fields(kind, content).values() {
        set_text(&mut redacted, pointer, KEPT_SECRET);
    }
    redacted
}

/// Replaces each `<secret:NAME>` with its value.
pub(in crate::cli) fn supply_secrets(
    kind: ObjectKind,
    content: &mut ObjectContent,
    secrets_dir: Option<&Path>,
) -> anyhow::Result<()> {
    let public = redact(kind, content).fields.to_string();
    ensure!(
        matches!(kind, ObjectKind::Policy) || !public.contains(REFERENCE_START),
        "<secret:NAME> can only be a query's Token, ServiceAccountJWT, OIDCClientSecret, or a check's HTTP, Body or \
         header value"
    );
    for (label, pointer) in secret_fields(kind, content) {
        let text = content.text(&pointer);
        if let Some(name) = text.strip_prefix(REFERENCE_START).and_then(|rest| rest.strip_suffix('>')) {
            let secret = read_secret(name, secrets_dir)?;
            set_text(content, &pointer, &secret);
        } else if text != KEPT_SECRET && (text.contains(REFERENCE_START) || text.contains(KEPT_SECRET)) {
            bail!("a placeholder must be the whole value of {label}, not a part of it");
        }
    }
    Ok(())
}

/// Fills the placeholders of `wanted` from `stored`.
pub(in crate::cli) fn merge_secrets(
    kind: ObjectKind,
    wanted: &ObjectContent,
    stored: Option<&ObjectContent>,
) -> MergedSecrets {
    let stored_fields = stored.map(|stored| secret_fields(kind, stored)).unwrap_or_default();
    let mut merged = MergedSecrets {
        written: wanted.clone(),
        compared: wanted.clone(),
        missing: Vec::new(),
        unreadable: Vec::new(),
    };
    for (label, pointer) in secret_fields(kind, wanted) {
        let old = stored.zip(stored_fields.get(&label)).map(|(stored, pointer)| stored.text(pointer));
        match (wanted.text(&pointer), old) {
            (KEPT_SECRET, None) => merged.missing.push(label),
            (KEPT_SECRET, Some(old)) => {
                if is_concealed(&pointer, old) {
                    merged.unreadable.push(label);
                }
                set_text(&mut merged.written, &pointer, old);
                set_text(&mut merged.compared, &pointer, old);
            }
            (_, Some(old @ (KEPT_SECRET | MASK))) => set_text(&mut merged.compared, &pointer, old),
            // The rest of a masked URL can be compared.
            (url, Some(old)) if is_concealed(&pointer, old) => {
                set_text(&mut merged.compared, &pointer, &SecretUrl::from(url).to_string());
            }
            _ => {}
        }
    }
    merged
}

/// Returns whether a server has sent this text in place of the secret at `pointer`.
fn is_concealed(pointer: &str, text: &str) -> bool {
    matches!(text, KEPT_SECRET | MASK) || (pointer.ends_with("/HTTP") && text.contains(MASK))
}

/// Returns the JSON pointer of each secret, by a label that does not depend on the order of lists.
fn secret_fields(kind: ObjectKind, content: &ObjectContent) -> BTreeMap<String, String> {
    let mut fields = BTreeMap::new();
    match kind {
        ObjectKind::Query => drop(fields.insert("Token".to_owned(), "/Token".to_owned())),
        ObjectKind::AuthMethod => {
            fields.extend(METHOD_SECRETS.map(|secret| (secret.key.to_owned(), format!("/Config/{}", secret.key))));
        }
        ObjectKind::Node | ObjectKind::External => {
            for (position, check) in content.list("Checks").iter().enumerate() {
                let id = check["CheckID"].as_str().unwrap_or_default();
                for path in secret_paths(&check["Definition"]) {
                    fields.insert(format!("{path} of check {id}"), format!("/Checks/{position}/Definition/{path}"));
                }
            }
        }
        _ => {}
    }
    fields.retain(|_, pointer| !content.text(pointer).is_empty());
    fields
}

/// Returns the parts of a check's definition that may be secret.
fn secret_paths(definition: &Value) -> Vec<String> {
    let mut paths = vec!["Body".to_owned()];
    let url = definition["HTTP"].as_str().unwrap_or_default();
    if [KEPT_SECRET, REFERENCE_START, MASK].iter().any(|mark| url.contains(mark))
        || SecretUrl::from(url).to_string() != url
        || may_have_credential(url)
    {
        paths.push("HTTP".to_owned());
    }
    let count = |list: &Value| list.as_array().map_or(0, Vec::len);
    paths.extend((1..count(&definition["ScriptArgs"])).map(|position| format!("ScriptArgs/{position}")));
    for (name, values) in definition["Header"].as_object().into_iter().flatten() {
        if !PUBLIC_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
            let name = name.replace('~', "~0").replace('/', "~1");
            paths.extend((0..count(values)).map(|position| format!("Header/{name}/{position}")));
        }
    }
    paths
}

/// Returns whether a URL has a query, or a part of its path that looks random, as that of a webhook does.
fn may_have_credential(url: &str) -> bool {
    let is_word = |byte: u8| byte.is_ascii_lowercase() || b"-_.".contains(&byte);
    let is_random = |segment: &str| segment.len() >= RANDOM_SEGMENT_BYTES_MIN && !segment.bytes().all(is_word);
    // The first three parts are the scheme, nothing, and the host.
    url.contains('?') || url.split('/').skip(3).any(is_random)
}

fn set_text(content: &mut ObjectContent, pointer: &str, text: &str) {
    if let Some(field) = content.fields.pointer_mut(pointer) {
        *field = text.into();
    }
}

fn read_secret(name: &str, secrets_dir: Option<&Path>) -> anyhow::Result<String> {
    let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    ensure!(is_name, "the NAME in <secret:NAME> can only have letters, digits and _");
    let variable = format!("{VARIABLE_PREFIX}{name}");
    let text = match (std::env::var(&variable), secrets_dir) {
        (Ok(text), _) => text,
        (Err(_), Some(directory)) => {
            let file = directory.join(name);
            tribune_os::read_text_file(&file, tribune_os::SECRET_FILE_BYTES_MAX)
                .with_context(|| format!("{variable} is not set, and {} cannot be read", file.display()))?
        }
        (Err(_), None) => bail!("the secret {name} is missing: set {variable}, or pass -secrets-dir"),
    };
    ensure!(!text.trim().is_empty(), "the secret {name} is empty");
    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with_checks(checks: &Value) -> ObjectContent {
        ObjectContent::of_body(&json!({"Checks": checks}))
    }

    #[test]
    fn credentials_of_checks_are_redacted() {
        let header = json!({"X-Own": ["hunter2"], "Host": ["db"]});
        let definition = json!({"HTTP": "https://u:hunter2@db/", "Header": header, "Body": "hunter2"});
        let content = with_checks(&json!([{"CheckID": "a", "Definition": definition}]));
        let redacted = redact(ObjectKind::External, &content).fields.to_string();
        assert!(!redacted.contains("hunter2") && redacted.contains(r#""Host":["db"]"#), "{redacted}");
    }

    #[test]
    fn a_kept_secret_follows_its_check_to_another_position() {
        let check = |id: &str, body: &str| json!({"CheckID": id, "Definition": {"Body": body}});
        let stored = with_checks(&json!([check("b", "old")]));
        let wanted = with_checks(&json!([check("a", KEPT_SECRET), check("b", KEPT_SECRET)]));
        let merged = merge_secrets(ObjectKind::External, &wanted, Some(&stored));
        assert_eq!(merged.written.text("/Checks/1/Definition/Body"), "old");
        assert_eq!(merged.missing, ["Body of check a"]);
    }

    #[test]
    fn references_read_only_the_secrets_that_were_set_aside() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("QUERY"), "\u{feff}value\r\n").unwrap();
        let supply = |body: Value| {
            let mut content = ObjectContent::of_body(&body);
            supply_secrets(ObjectKind::Query, &mut content, Some(directory.path())).map(|()| content.fields)
        };
        assert_eq!(supply(json!({"Token": "<secret:QUERY>"})).unwrap(), json!({"Token": "value"}));
        for token in ["<secret:../QUERY>", "<secret:PATH>", "Bearer <secret:QUERY>"] {
            assert!(supply(json!({"Token": token})).is_err(), "{token}");
        }
        assert!(supply(json!({"Name": "<secret:QUERY>"})).is_err());
    }

    #[test]
    fn a_url_with_a_query_or_a_random_path_is_secret() {
        let is_secret = |url| secret_paths(&serde_json::json!({"HTTP": url})).contains(&"HTTP".to_owned());
        for url in ["http://db/health?code=x1", "https://db/ping/0f6a1c52-9d3e-4b7a-8c11-2f5e7d9a0b34"] {
            assert!(is_secret(url), "{url}");
        }
        for url in ["http://database-1.internal.example:8080/v1/health", "http://db/actuator/readiness-and-liveness"] {
            assert!(!is_secret(url), "{url}");
        }
    }
}
