//! Reads what a datacenter has of the objects that a directory defines or has created.

use std::collections::BTreeSet;

use tracing::debug;
use tribune_client::acl::AccessCheck;
use tribune_client::{Error, kv};

use super::ownership::{OwnershipRecord, prefix_of};
use crate::cli::directory::kind::key::RECORD_PREFIX;
use crate::cli::directory::kind::{self, binding_rule};
use crate::cli::directory::object::{ObjectId, ObjectSelection, SiteObjects, WantedObjects};
use crate::cli::directory::site::{ApiSite, describe_permission};

/// Maximum number of missing permissions that an error names.
const NAMED_PERMISSIONS_MAX: usize = 5;

/// What to read from a datacenter.
pub(super) struct SurveyRequest<'a> {
    pub(super) directory: &'a str,
    pub(super) is_primary: bool,
    pub(super) wanted: WantedObjects,
    /// Further objects, such as the global ones to which the files of other datacenters refer.
    pub(super) also_read: Vec<ObjectId>,
    /// Whether a record that the token may not read is an error.
    pub(super) needs_record: bool,
}

/// What a datacenter should have, and what it has. A wanted or claimed object that is not stored does not exist.
#[derive(Default)]
pub(super) struct SiteSurvey {
    pub(super) name: String,
    pub(super) is_primary: bool,
    pub(super) wanted: WantedObjects,
    pub(super) stored: SiteObjects,
    pub(super) record: OwnershipRecord,
}

/// Reads the record, and then the objects. Fails with status 403 if one of them may be hidden from the token.
pub(super) async fn survey(site: &ApiSite, request: SurveyRequest<'_>) -> Result<SiteSurvey, Error> {
    let SurveyRequest { directory, is_primary, wanted, also_read, needs_record } = request;
    let record = read_record(site, directory).await?;
    let mut ids: BTreeSet<ObjectId> = wanted.keys().cloned().chain(record.claimed()).chain(also_read).collect();
    ids.extend(wanted.iter().flat_map(|(id, object)| kind::references(id, &object.content)));
    ids.retain(|id| is_primary || !id.kind.is_global());
    let mut stored = kind::read_objects(site, is_primary, &ObjectSelection::Named(ids.clone())).await?;

    let mut checks = BTreeSet::new();
    for id in ids.iter().filter(|id| !stored.contains_key(id)) {
        checks.extend(kind::read_permissions(id, wanted.get(id).map(|object| &object.content)));
    }
    if needs_record {
        checks.insert(record.permission("read"));
    }
    require_permissions(site, checks).await?;

    let owners = record.owners(&stored);
    let owned = owners.into_iter().filter(|(_, owner)| *owner == directory).map(|(id, _)| id.clone()).collect();
    binding_rule::match_edited(&wanted, &mut stored, &owned);
    Ok(SiteSurvey { name: site.name.clone(), is_primary, wanted, stored, record })
}

/// Reads the parts of all directories or, if the token may not list them, at least those of this one.
async fn read_record(site: &ApiSite, directory: &str) -> Result<OwnershipRecord, Error> {
    for prefix in [RECORD_PREFIX, &prefix_of(directory)] {
        match site.read(kv::get_tree(prefix)).await {
            Ok(response) => return OwnershipRecord::decode(directory, response.value),
            Err(error @ Error::Refused { status: 403, .. }) if prefix == RECORD_PREFIX => {
                debug!(datacenter = site.name, %error, "reading only the record of this directory");
            }
            Err(error) => return Err(error),
        }
    }
    OwnershipRecord::decode(directory, Vec::new())
}

/// Fails with status 403 if the token lacks one of these permissions.
pub(super) async fn require_permissions(site: &ApiSite, checks: BTreeSet<AccessCheck>) -> Result<(), Error> {
    let denied = site.denied(checks).await?;
    if denied.is_empty() {
        return Ok(());
    }
    let named: Vec<_> = denied.iter().take(NAMED_PERMISSIONS_MAX).map(describe_permission).collect();
    let mut message = format!("Permission denied: the token lacks {}", named.join(", "));
    if denied.len() > named.len() {
        message.push_str(&format!(" and {} more", denied.len() - named.len()));
    }
    Err(Error::Refused { status: 403, message })
}
