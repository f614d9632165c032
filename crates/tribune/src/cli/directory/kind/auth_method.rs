//! Auth methods, as the body of `PUT /v1/acl/auth-method`. Each datacenter has its own.

use anyhow::ensure;
use futures::future::try_join_all;
use serde_json::Value;
use tribune_api::acl::{AuthMethodBody, METHOD_SECRETS, MethodSecret};
use tribune_client::Error;
use tribune_client::acl::{self, AuthMethodEntry};
use tribune_core::acl::{AclObject, AuthMethod};
use tribune_core::{Index, Versioned};

use super::{DecodedObject, read_listed, take_field};
use crate::cli::directory::object::{ObjectContent, ObjectId, ObjectKind, ObjectSelection, SiteObject, SiteObjects};
use crate::cli::directory::secret::KEPT_SECRET;
use crate::cli::directory::site::ApiSite;

/// What the API shows in place of a secret, and takes to keep it.
const API_PLACEHOLDER: &str = "hidden";

pub(super) fn decode(mut document: Value) -> anyhow::Result<Vec<DecodedObject>> {
    let mut config = take_field(&mut document, "Config").unwrap_or_default();
    normalize_secrets(&mut config);
    document["Config"] = config.clone();
    let method = validate(document.to_string().as_bytes())?;

    let name = method.name.to_string();
    let method = Versioned { value: AclObject::AuthMethod(method), created: Index(0), modified: Index(0) };
    let mut entry = AuthMethodEntry::from_stored(&method, false).unwrap_or_default();
    entry.config = serde_json::from_value(config)?;
    Ok(vec![DecodedObject::new(ObjectKind::AuthMethod, name, ObjectContent::of_body(&entry))])
}

/// Decodes a body as the server does.
pub(super) fn validate(body: &[u8]) -> anyhow::Result<AuthMethod> {
    let body = AuthMethodBody::decode(body)?;
    let name = body.name_for("")?;
    Ok(body.into_method(&name, None)?.0)
}

/// Lists all auth methods, and reads the configuration of the selected ones, which the list lacks.
pub(super) async fn read(site: &ApiSite, selection: &ObjectSelection) -> Result<SiteObjects, Error> {
    let listed = site.read(acl::list::<AuthMethodEntry>()).await?.value;
    let entries = try_join_all(listed.into_iter().map(async |entry| {
        if selection.has(&ObjectId::new(ObjectKind::AuthMethod, &entry.name)) {
            return read_listed(site, &entry.name).await;
        }
        Ok(Some(entry))
    }));

    let mut stored = SiteObjects::new();
    for entry in entries.await?.into_iter().flatten() {
        let mut content = ObjectContent::of_body(&entry);
        if let Some(config) = content.fields.get_mut("Config") {
            normalize_secrets(config);
        }
        let object = SiteObject::new(content, "", entry.create_index, entry.modify_index);
        stored.insert(ObjectId::new(ObjectKind::AuthMethod, entry.name), object);
    }
    Ok(stored)
}

/// Gives the field of each secret one spelling, and the placeholder of directories.
fn normalize_secrets(config: &mut Value) {
    for MethodSecret { key, .. } in METHOD_SECRETS {
        if let Some(secret) = take_field(config, key) {
            config[key] = if secret == API_PLACEHOLDER { KEPT_SECRET.into() } else { secret };
        }
    }
}

/// Returns the content with the placeholder that makes the server keep a secret.
pub(super) fn for_request(content: &ObjectContent) -> ObjectContent {
    let mut request = content.clone();
    for secret in kept_secrets(content) {
        request.fields["Config"][secret.key] = API_PLACEHOLDER.into();
    }
    request
}

fn kept_secrets(content: &ObjectContent) -> impl Iterator<Item = MethodSecret> {
    METHOD_SECRETS.into_iter().filter(|secret| content.fields["Config"][secret.key] == KEPT_SECRET)
}

/// Rejects an update that the server would refuse.
pub(in crate::cli) fn check_update(new: &ObjectContent, old: &ObjectContent) -> anyhow::Result<()> {
    ensure!(new.text("/Type") == old.text("/Type"), "the Type of an auth method cannot change; give it another Name");
    for secret in kept_secrets(new) {
        let MethodSecret { key, recipient: [host, authorities] } = secret;
        ensure!(
            secret.has_same_recipient(&new.fields["Config"], &old.fields["Config"]),
            "{host} or {authorities} changes, so give {key} again, as <secret:NAME>"
        );
    }
    Ok(())
}
