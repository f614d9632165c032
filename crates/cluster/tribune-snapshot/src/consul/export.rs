//! Converts a state to an archive that Consul 1.5 and later can restore.
//!
//! Consul verifies only the checksums before it restores, and a record type that it does not know stops its server.
//! Only types that it has had since 1.5 are written, and those that the same Consul wrote itself.
//!
//! Each kind of record is written, or reported as skipped, or has no meaning outside Tribune. For one that is not
//! written, `tribune-core/src/state/import/resumption.rs` decides whether it outlasts the next import.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

use flate2::Compression;
use tribune_api::conversion_report::ConversionOutcome::{Converted, Skipped};
use tribune_api::conversion_report::{ConversionReport, LOCK_DELAYS, OWN_CREDENTIALS};
use tribune_core::acl::{AclId, AclObject, AclToken, AuthMethod, TokenSecret};
use tribune_core::state::{AclTable, SnapshotRecord};
use tribune_core::takeover::MARKER_QUERY;
use tribune_core::{Authority, Index, State, Timestamp, Topic, Versioned};

use super::import::acl_kind;
use super::stream::{ConsulRecord, read_records};
use super::value::{ConsulValue, record};
use super::{BOOTSTRAP_INDEX, RecordError, acl, catalog, keys, msgpack, omissions, record_type, settings};
use crate::read::read_files;
use crate::write::pack_state;
use crate::{ArchiveError, ArchiveMeta};

/// Consul's tables whose index an export raises above all that Tribune has returned.
const CATALOG_TABLES: [&str; 5] = ["nodes", "services", "checks", "service_last_extinction", "node_last_extinction"];
const TABLES: [&str; 12] = [
    "kvs",
    "sessions",
    "coordinates",
    "prepared-queries",
    "acl-tokens",
    "acl-policies",
    "acl-roles",
    "acl-binding-rules",
    "acl-auth-methods",
    "config-entries",
    "connect-intentions",
    "connect-ca-roots",
];

/// The prefixes of the catalog's index names: none, and since Consul 1.13 that of the local peer.
const CATALOG_PREFIXES: [&str; 2] = ["", "peer.~:"];

/// The entries of Consul's index table that are not the index of a change.
const COUNTERS: [&str; 2] = [BOOTSTRAP_INDEX, "connect-ca-builtin-serial"];

/// An archive in Consul's format.
#[derive(Debug, Clone)]
pub struct ConsulExport {
    /// The archive. It contains the secrets of all tokens.
    pub archive: Vec<u8>,
    /// The index of the archive and of each table in it.
    pub index: u64,
    /// What was exported and what was skipped.
    pub report: ConversionReport,
}

/// The parts of a Consul state that Tribune does not hold, such as intentions. An export that replaces that state must
/// include them.
#[derive(Debug, Clone, Default)]
pub struct ForeignRecords {
    encoded: Vec<u8>,
    /// The encoded query that tells agents that Tribune may be in charge.
    marker: Vec<u8>,
    /// The names of all indexes that this version of Consul keeps.
    index_names: BTreeSet<String>,
    /// The secrets of tokens, of which a secondary datacenter has only hashes.
    secrets: BTreeMap<AclId, TokenSecret>,
}

impl ForeignRecords {
    /// Collects the records of a Consul archive that are missing from `imported`, the result of importing it.
    pub fn read(archive: impl Read, imported: &State) -> Result<Self, ArchiveError> {
        let mut encoded = Vec::new();
        let mut marker = Vec::new();
        let mut index_names = BTreeSet::<String>::new();
        read_files(archive, &mut |state| {
            read_records(state, &mut |record| {
                if is_marker(&record)? {
                    marker.extend_from_slice(record.encoded);
                } else if is_foreign(&record, imported.acl())? {
                    encoded.extend_from_slice(record.encoded);
                } else if record.record_type == record_type::INDEX {
                    index_names.insert(record.value.fields("the record")?.string("Key")?);
                }
                Ok(())
            })
        })?;

        let secrets = imported.acl().objects().filter_map(|object| match &object.value {
            AclObject::Token(token) => Some((token.accessor.clone(), token.secret.plaintext()?.clone())),
            _ => None,
        });
        Ok(Self { encoded, marker, index_names, secrets: secrets.collect() })
    }

    /// Omits the marker of a live migration. Only `undo` removes it, and it would make the next one hold requests.
    pub fn without_marker(self) -> Self {
        Self { marker: Vec::new(), ..self }
    }

    /// Returns whether an object is Tribune's own. `init` may have been given a token that Consul has too.
    fn is_left_out(&self, object: &AclObject, acl: &AclTable) -> bool {
        acl.is_of_setup(object) && !matches!(object, AclObject::Token(token) if self.secret_of(token).is_some())
    }

    fn secret_of<'a>(&'a self, token: &'a AclToken) -> Option<&'a TokenSecret> {
        token.secret.plaintext().or_else(|| self.secrets.get(&token.accessor).filter(|it| token.secret.matches(it)))
    }
}

fn is_marker(record: &ConsulRecord<'_>) -> Result<bool, RecordError> {
    Ok(record.record_type == record_type::QUERY
        && record.value.fields("the record")?.bytes("Name")? == MARKER_QUERY.as_bytes())
}

fn is_foreign(record: &ConsulRecord<'_>, imported: &AclTable) -> Result<bool, RecordError> {
    use record_type::*;
    let fields = || record.value.fields("the record");
    Ok(match record.record_type {
        REGISTRATION => !fields()?.text("PeerName")?.is_empty(),
        KEY => keys::read_key(fields()?).is_err(),
        QUERY => settings::read_query(fields()?).is_err(),
        TOKEN | POLICY | ROLE | BINDING_RULE | AUTH_METHOD => !acl::read_object(record.record_type, fields()?)
            .is_ok_and(|object| imported.object(&object.key()).is_some()),
        INDEX => COUNTERS.contains(&&*fields()?.text("Key")?),
        SESSION | TOMBSTONE | COORDINATES | AUTOPILOT => false,
        _ => true,
    })
}

/// Encodes the state of `datacenter` together with `foreign`. `now` is the time of the archive.
pub fn export_archive(
    state: &State,
    datacenter: &str,
    foreign: &ForeignRecords,
    now: Timestamp,
) -> Result<ConsulExport, ArchiveError> {
    // Consul blocks a query with an index that it has not reached.
    let index = state.index().0.saturating_add(Index::RESTORE_MARGIN);
    let mut writer = StateWriter::default();
    msgpack::encode(&record! {"LastIndex": index}, &mut writer.encoded);
    // These come first, so that a token that was created again in Tribune replaces the one with the same secret.
    writer.encoded.extend_from_slice(&foreign.encoded);
    writer.encoded.extend_from_slice(&foreign.marker);
    writer.write_catalog(state, datacenter);
    omissions::note_catalog(&mut writer.report, state);
    state.records().for_each(|record| writer.write_record(&record, state.acl(), foreign));

    // These come last, because Consul sets indexes while it restores the other records.
    for name in index_names(state, foreign) {
        writer.put(record_type::INDEX, &record! {"Key": &name, "Value": index});
    }

    // A secondary must not look bootstrapped, because it would then refuse to replicate after another import.
    let owns_acls = state.acl().bootstrapped() > Index(0) || state.federation().promotion().is_some();
    if let Some(Index(bootstrapped)) = state.acl().bootstrap_reset_index(now)
        && owns_acls
        && exports_management_token(state.acl(), foreign, now)
    {
        writer.put(record_type::INDEX, &record! {"Key": BOOTSTRAP_INDEX, "Value": bootstrapped});
    }
    let meta = ArchiveMeta::new(1, index, now.0, Vec::new());
    let archive = pack_state(meta, now.0 / 1000, writer.encoded, Compression::fast())?;
    Ok(ConsulExport { archive, index, report: writer.report })
}

/// Returns whether Consul gets a management token. Otherwise it must remain possible to bootstrap its ACLs.
fn exports_management_token(acl: &AclTable, foreign: &ForeignRecords, now: Timestamp) -> bool {
    acl.hosts().next().is_none() || acl.management_tokens(now).any(|token| !foreign.is_left_out(&token.value, acl))
}

/// Returns the names of the indexes to raise. Consul ignores those that its version does not use.
fn index_names(state: &State, foreign: &ForeignRecords) -> BTreeSet<String> {
    let everything = Authority::unrestricted();
    let mut names = foreign.index_names.clone();
    names.extend(TABLES.map(str::to_owned));
    for prefix in CATALOG_PREFIXES {
        names.extend(CATALOG_TABLES.map(|table| format!("{prefix}{table}")));
        names.extend(state.view(&everything).services().map(|it| format!("{prefix}service.{}", it.name())));
        names.extend(state.view(&everything).nodes().map(|it| format!("{prefix}node.{}", it.node().value.name)));
    }
    names
}

#[derive(Default)]
struct StateWriter {
    encoded: Vec<u8>,
    report: ConversionReport,
}

impl StateWriter {
    fn put(&mut self, record_type: u8, value: &ConsulValue<'_>) {
        self.encoded.push(record_type);
        msgpack::encode(value, &mut self.encoded);
    }

    fn put_counted<T>(&mut self, kind: &str, record_type: u8, value: ConsulValue<'_>, stored: &Versioned<T>) {
        self.report.count(kind, 1);
        self.put(record_type, &value.with_indexes(stored));
    }

    fn write_catalog(&mut self, state: &State, datacenter: &str) {
        let everything = Authority::unrestricted();
        for view in state.view(&everything).nodes() {
            let stored = view.node();
            let mut put = |kind, part| {
                let registration = catalog::write_node(datacenter, &stored.value).with(part);
                self.put_counted(kind, record_type::REGISTRATION, registration, stored);
            };
            put("Nodes", ConsulValue::Nil);

            for instance in view.instances().map(|it| it.service) {
                put(
                    "Service instances",
                    record! {"Service": catalog::write_instance(&instance.value).with_indexes(instance)},
                );
            }

            for check in view.checks().map(|it| it.check) {
                put("Checks", record! {"Check": catalog::write_check(&stored.value, &check.value).with_indexes(check)});
            }
        }
    }

    fn write_record(&mut self, record: &SnapshotRecord, acl: &AclTable, foreign: &ForeignRecords) {
        match record {
            SnapshotRecord::Kv(entry) => {
                self.put_counted("Keys", record_type::KEY, keys::write_key(&entry.value), entry)
            }
            SnapshotRecord::Session(session) => {
                omissions::note_session(&mut self.report, &session.value);
                self.put_counted("Sessions", record_type::SESSION, keys::write_session(&session.value), session);
            }
            SnapshotRecord::Query(query) => {
                if query.value.service.uses_sameness_fields() {
                    let caveat = "older versions of Consul ignore their failover targets and sameness groups";
                    self.report.note("Prepared queries", Converted, caveat, &query.value.name);
                } else {
                    self.report.count("Prepared queries", 1);
                }
                self.put(record_type::QUERY, &settings::write_query(&query.value).with_indexes(query));
            }
            SnapshotRecord::Autopilot(config) => {
                let value = settings::write_autopilot(&config.value);
                self.put_counted("Autopilot settings", record_type::AUTOPILOT, value, config);
            }
            SnapshotRecord::Coordinate(placed) => {
                self.report.count("Coordinates", 1);
                self.put(record_type::COORDINATES, &settings::write_coordinate(placed));
            }
            // Blocking queries on a prefix see a deletion only through its tombstone.
            SnapshotRecord::Topic(Topic::Key(key), deleted) => {
                self.put(record_type::TOMBSTONE, &record! {"Key": key.as_str(), "ModifyIndex": deleted.0});
            }
            SnapshotRecord::Acl(object) => {
                omissions::note_acl_object(&mut self.report, &object.value);
                self.write_acl_object(object, acl, foreign);
            }
            SnapshotRecord::ConfigEntry(entry) => omissions::note_config_entry(&mut self.report, &entry.value),
            SnapshotRecord::KvReplication(part) => omissions::note_key_replication(&mut self.report, part),
            SnapshotRecord::Datacenter(entry) => omissions::note_datacenter(&mut self.report, entry),
            SnapshotRecord::Restrictions(restrictions) => omissions::note_restrictions(&mut self.report, restrictions),
            SnapshotRecord::Promotion(promotion) => {
                let reason = "Consul follows the primary_datacenter in its files";
                self.report.note("Changes of the primary", Skipped, reason, promotion.datacenter.as_str());
            }
            SnapshotRecord::Alert(_, alert) => {
                let reason = "Consul posts no alerts, so their receiver does not learn of their end";
                self.report.note("Open alerts", Skipped, reason, &format!("{} of {}", alert.kind, alert.subject));
            }
            SnapshotRecord::LockDelay(key, _) => {
                let keys = State::delayed_prefix(key).map(|prefix| format!("{prefix}*"));
                let name = keys.as_deref().unwrap_or(key.as_str());
                self.report.note(LOCK_DELAYS, Skipped, "Consul's archives have none", name);
            }
            // `export_archive` writes these from the state.
            SnapshotRecord::Header { .. }
            | SnapshotRecord::Node(_)
            | SnapshotRecord::Instance(_)
            | SnapshotRecord::Check(_)
            | SnapshotRecord::Topic(..)
            | SnapshotRecord::Leasing { .. }
            | SnapshotRecord::AclBootstrapped(_) => {}
            // These keep Tribune's own cluster and federation running. Consul's agents have their own.
            SnapshotRecord::FeatureLevel(_)
            | SnapshotRecord::Restored(_)
            | SnapshotRecord::Takeover(_)
            | SnapshotRecord::Host(_)
            | SnapshotRecord::DepartedNode(..)
            | SnapshotRecord::BackupSecret(_)
            | SnapshotRecord::HistoryPurged(_)
            | SnapshotRecord::SliceTraffic(..)
            | SnapshotRecord::Identity(_)
            | SnapshotRecord::Inviter(_)
            | SnapshotRecord::CutLink(_)
            | SnapshotRecord::AclOrigin(_)
            | SnapshotRecord::AclVersion(_)
            | SnapshotRecord::AclPartialVersion(_)
            | SnapshotRecord::AclJournal(_)
            | SnapshotRecord::AclSecretsHashed(_) => {}
        }
    }

    fn skip_own_credential(&mut self) {
        self.report.note(OWN_CREDENTIALS, Skipped, "Consul cannot use those of init, join and invite", "");
    }

    fn write_acl_object(&mut self, object: &Versioned<AclObject>, table: &AclTable, foreign: &ForeignRecords) {
        let kind = acl_kind(&object.value);
        let (record_type, value) = match &object.value {
            AclObject::Admission(_) => return,
            own if foreign.is_left_out(own, table) => return self.skip_own_credential(),
            AclObject::Token(token) => match foreign.secret_of(token) {
                Some(secret) => (record_type::TOKEN, acl::write_token(token, secret, table)),
                None => {
                    let reason = "Consul needs their secrets, and this datacenter stores only hashes of them";
                    return self.report.note(kind, Skipped, reason, token.accessor.as_str());
                }
            },
            AclObject::Policy(policy) => (record_type::POLICY, acl::write_policy(policy)),
            AclObject::Role(role) => (record_type::ROLE, acl::write_role(role, table)),
            // Their tokens are kept until they expire, because the operator may be using one.
            AclObject::AuthMethod(method) if method.is_oidc() => {
                return self.report.note(kind, Skipped, "only Consul Enterprise has the type oidc", &method.name);
            }
            AclObject::BindingRule(rule) if table.auth_method(&rule.auth_method).is_some_and(AuthMethod::is_oidc) => {
                return self.report.note(kind, Skipped, "their auth method is not exported", rule.id.as_str());
            }
            AclObject::AuthMethod(method) => (record_type::AUTH_METHOD, acl::write_auth_method(method)),
            AclObject::BindingRule(rule) => (record_type::BINDING_RULE, acl::write_binding_rule(rule)),
            AclObject::Invitation(_) => return self.skip_own_credential(),
        };
        self.put_counted(kind, record_type, value, object);
    }
}
