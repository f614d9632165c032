//! Reads the objects of one datacenter that belong in a directory, and says which others it has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use futures::future::try_join3;
use regex::bytes::RegexSet;
use tribune_client::acl::AccessCheck;
use tribune_client::{Error, catalog, config_entry, kv, prepared_query};

use crate::cli::directory::kind::{self, binding_rule, key};
use crate::cli::directory::object::{
    ObjectId, ObjectKind, ObjectObstacle, ObjectSelection, SiteObject, SiteObjects, of_kind,
};
use crate::cli::directory::site::ApiSite;

/// Maximum number of objects that a note names.
const NAMED_OBJECTS_MAX: usize = 5;

/// The prefixes that Tribune's own programs write.
const OWN_PREFIXES: [&str; 2] = [key::RECORD_PREFIX, "tribune/kubernetes/"];

/// The prefix of Vault's storage by default, and a key by which it is recognized under any other.
const VAULT_PREFIX: &str = "vault/";
const VAULT_KEYRING: &str = "core/keyring";

/// The words in a key's name that mark a secret, in lowercase and without separators.
const SECRET_WORDS: [&str; 12] = [
    "accesskey",
    "apikey",
    "credential",
    "credentials",
    "passphrase",
    "passwd",
    "password",
    "privatekey",
    "secret",
    "secretid",
    "secretkey",
    "token",
];

/// The folders whose keys are all secrets.
const SECRET_FOLDERS: [&str; 5] = ["credentials", "passwords", "secret", "secrets", "tokens"];

/// What marks a secret in a value: a private key, a URL with a password, a JWT, a setting such as `password = x`, or
/// nothing but a UUID, as an ACL token is.
static SECRET_VALUES: LazyLock<Result<RegexSet, regex::Error>> = LazyLock::new(|| {
    RegexSet::new([
        "PRIVATE KEY-----",
        r"(?-u)^\s*[[:xdigit:]]{8}(-[[:xdigit:]]{4}){3}-[[:xdigit:]]{12}\s*$",
        r"(?-u)://[^/\s:@]*:[^/\s@$]+@",
        r"(?-u)eyJ[\w-]+\.eyJ[\w-]+\.",
        r#"(?i-u)(passw(or)?d|passphrase|secret|token|(api|access|secret)[_-]?key)["']?[ \t]*[:=][ \t]*["']?[\w+/!@#%]"#,
    ])
});

const LOOKS_SECRET: &str = "it looks like a secret (-secret-keys includes it)";

/// Decides which keys are exported.
pub(super) struct KeyFilter<'a> {
    pub(super) excluded: &'a [String],
    pub(super) includes_secrets: bool,
}

/// What a datacenter contributes to an export.
#[derive(Default)]
pub(super) struct CollectedSite {
    pub(super) objects: SiteObjects,
    /// The objects that do not belong in a directory, by the reason.
    left_out: BTreeMap<String, Vec<ObjectId>>,
    /// The kinds of which the token may not see all, as plural nouns.
    pub(super) hidden: BTreeSet<&'static str>,
}

/// The objects of a datacenter that an export lacks on purpose.
pub(super) struct LeftOutObjects {
    ids: BTreeSet<ObjectId>,
    /// Those of the excluded keys.
    prefixes: Vec<String>,
}

impl LeftOutObjects {
    pub(super) fn contains(&self, id: &ObjectId) -> bool {
        let is_excluded = id.kind == ObjectKind::Key && self.prefixes.iter().any(|prefix| id.name.starts_with(prefix));
        is_excluded || self.ids.contains(id)
    }
}

pub(super) async fn collect(site: &ApiSite, is_primary: bool, filter: &KeyFilter<'_>) -> Result<CollectedSite, Error> {
    let objects = kind::read_objects(site, is_primary, &ObjectSelection::All);
    let (mut stored, names, hidden) = try_join3(objects, site.read(kv::list_names("", "")), find_hidden(site)).await?;
    let mut collected = CollectedSite { hidden, ..CollectedSite::default() };
    if names.is_filtered {
        collected.hidden.insert("keys");
    }

    // A copy's keys are exported from its source.
    let mut skipped: Vec<&str> = of_kind(&stored, ObjectKind::Copy).map(|(copy, _)| copy.name.as_str()).collect();
    skipped.extend(OWN_PREFIXES.into_iter().chain(filter.excluded.iter().map(String::as_str)));
    let vaults = find_vaults(&names.value);
    let mut keys = Vec::new();
    for name in names.value.iter().filter(|name| !skipped.iter().any(|prefix| name.starts_with(prefix))) {
        if vaults.iter().any(|prefix| name.starts_with(prefix)) {
            collected.leave_out(ObjectId::new(ObjectKind::Key, name), "it is in the storage of Vault");
        } else {
            keys.push(name.as_str());
        }
    }
    let keys = key::read(site, keys).await?;
    stored.extend(keys);

    for (id, object) in stored {
        collected.add(id, object, filter);
    }
    Ok(collected)
}

/// Returns the kinds that may have hidden objects. A caller without a token is not told that a list was filtered.
async fn find_hidden(site: &ApiSite) -> Result<BTreeSet<&'static str>, Error> {
    let kinds = [
        ("acl", "ACL objects"),
        ("key", "keys"),
        ("mesh", "configuration entries"),
        ("node", "nodes"),
        ("query", "prepared queries"),
        ("service", "services"),
    ];
    let checks = kinds.iter().map(|(resource, _)| AccessCheck::new(resource, "", "read")).collect();
    let (denied, nodes, queries) =
        try_join3(site.denied(checks), site.read(catalog::nodes()), site.read(prepared_query::list())).await?;
    let is_denied = |resource: &str| denied.iter().any(|check| check.resource == resource);
    let mut hidden: BTreeSet<_> = kinds.iter().filter(|(resource, _)| is_denied(resource)).map(|kind| kind.1).collect();
    if nodes.is_filtered {
        hidden.insert("nodes");
    }
    if queries.is_filtered {
        hidden.insert("prepared queries");
    }
    for kind in tribune_api::config_entry::STORED_KINDS {
        // Any failure has also failed the read of the entries themselves.
        if site.read(config_entry::list(kind.as_str())).await.is_ok_and(|entries| entries.is_filtered) {
            hidden.insert("configuration entries");
        }
    }
    Ok(hidden)
}

impl CollectedSite {
    fn add(&mut self, id: ObjectId, object: SiteObject, filter: &KeyFilter<'_>) {
        match object.obstacle {
            Some(ObjectObstacle::Maintained) => {}
            Some(ObjectObstacle::Hidden) => drop(self.hidden.insert("external services (which needs node:write)")),
            Some(obstacle) => self.leave_out(id, &obstacle.to_string()),
            None if binding_rule::is_repeated(&id, &object) => self.leave_out(id, "it repeats another"),
            None if id.kind == ObjectKind::Key && !filter.includes_secrets && looks_secret(&id.name, &object) => {
                self.leave_out(id, LOOKS_SECRET);
            }
            None => match kind::validate_stored(id.kind, &object.content) {
                Ok(()) => drop(self.objects.insert(id, object)),
                Err(error) => self.leave_out(id, &format!("apply would reject it ({error:#})")),
            },
        }
    }

    fn leave_out(&mut self, id: ObjectId, reason: &str) {
        self.left_out.entry(reason.to_owned()).or_default().push(id);
    }

    pub(super) fn list_left_out(&self, filter: &KeyFilter<'_>) -> LeftOutObjects {
        LeftOutObjects { ids: self.left_out.values().flatten().cloned().collect(), prefixes: filter.excluded.to_vec() }
    }

    /// Returns a sentence for each reason for which objects were left out.
    pub(super) fn describe_left_out(&self) -> impl Iterator<Item = String> {
        self.left_out.iter().map(|(reason, ids)| {
            let named: Vec<_> = ids.iter().take(NAMED_OBJECTS_MAX).map(ToString::to_string).collect();
            let more = match ids.len() - named.len() {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            format!("left out because {reason}: {}{more}", named.join(", "))
        })
    }
}

/// Returns the prefixes under which Vault stores its data.
fn find_vaults(names: &[String]) -> Vec<&str> {
    let prefixes = names.iter().filter_map(|name| name.strip_suffix(VAULT_KEYRING));
    prefixes.filter(|prefix| prefix.ends_with('/')).chain([VAULT_PREFIX]).collect()
}

fn looks_secret(name: &str, object: &SiteObject) -> bool {
    let name = name.to_lowercase();
    let (folders, file) = name.rsplit_once('/').unwrap_or(("", &name));
    let word = file.replace(['-', '_', '.'], "");
    SECRET_WORDS.iter().any(|secret| word.ends_with(secret))
        || folders.split('/').any(|folder| SECRET_FOLDERS.contains(&folder))
        || SECRET_VALUES.as_ref().is_ok_and(|patterns| patterns.is_match(&object.content.value))
        || tribune_core::contains_invitation(&object.content.value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::directory::object::ObjectContent;

    #[test]
    fn secrets_are_recognized_by_name_or_value() {
        let check = |name, value: &str| {
            let mut object = SiteObject::default();
            object.content.value = value.as_bytes().into();
            looks_secret(name, &object)
        };
        for name in ["db/password", "pay/API_KEY", "app/db.password", "secrets/db", "ci/deploy-token"] {
            assert!(check(name, "x"), "{name}");
        }
        for name in ["config/key", "pay/limit", "auth/token-ttl", "secretary/name"] {
            assert!(!check(name, "x"), "{name}");
        }
        assert!(check("app/acl", "0f6a1c52-9d3e-4b7a-8c11-2f5e7d9a0b34\n"));
        assert!(check("tls/web", "-----BEGIN EC PRIVATE KEY-----"));
        for value in ["postgres://u:pw@db/x", r#"{"password": "pw"}"#, "A=1\nDB_PASSWORD=pw", "eyJhbGci.eyJzdWIi.c2ln"]
        {
            assert!(check("app/config", value), "{value}");
        }
        for value in ["http://db:80/a@b", "password: ${DB_PASSWORD}", r#"{"token": ""}"#, "token_ttl = 5"] {
            assert!(!check("app/config", value), "{value}");
        }
    }

    #[test]
    fn an_object_that_apply_would_reject_is_left_out() {
        let method = serde_json::json!({"Name": "sso", "Type": "oidc", "Config": {"OIDCClientSecret": "hunter2"}});
        let object = SiteObject::new(ObjectContent::of_body(&method), "", 1, 1);
        let mut collected = CollectedSite::default();
        let filter = KeyFilter { excluded: &[], includes_secrets: false };
        collected.add(ObjectId::new(ObjectKind::AuthMethod, "sso"), object, &filter);
        let notes: String = collected.describe_left_out().collect();
        assert!(collected.objects.is_empty() && notes.contains("auth-method sso") && !notes.contains("hunter2"));
    }

    #[test]
    fn vault_is_found_under_any_prefix() {
        assert_eq!(find_vaults(&["safe/core/keyring".to_owned(), "hardcore/keyring".to_owned()]), ["safe/", "vault/"]);
    }
}
