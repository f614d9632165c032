//! Datacenters and random ACL changes for the tests of replication and of lags. `dc1` is the primary.

use proptest::prelude::*;

use super::{AclCopier, AclStamp};
use crate::acl::{
    ANONYMOUS_TOKEN, AccessLevel, AclBatch, AclChange, AclId, AclKey, AclObject, AclPolicy, AclRole, AclToken,
    DatacenterAdmission, Grants, Resource, Rule, TokenSecret,
};
use crate::command::Command;
use crate::ids::{DatacenterName, Index};
use crate::state::{RestoreMark, State};
use crate::time::Timestamp;

#[derive(Clone, Default)]
pub(super) struct AclTestSite(pub(super) State);

impl AclTestSite {
    pub(super) fn with(objects: impl IntoIterator<Item = AclObject>) -> Self {
        let mut site = Self::default();
        site.put(objects);
        site
    }

    pub(super) fn change(&mut self, change: AclChange) {
        self.0.apply(Index(self.0.index().0 + 1), &Command::Acl(Box::new(change)));
    }

    pub(super) fn put(&mut self, objects: impl IntoIterator<Item = AclObject>) {
        self.change(AclChange::Copy { put: objects.into_iter().collect(), removed: Vec::new() });
    }

    /// Makes one call to the primary, and returns the batches that it has written.
    pub(super) fn step(&mut self, copier: &mut AclCopier, primary: &Self, bytes_max: usize) -> Vec<AclBatch> {
        let delta = primary.0.acl_delta(&dc("dc1"), &copier.query(&self.0), bytes_max);
        let encoded = rmp_serde::to_vec_named(&delta).unwrap();
        assert!(!has_plaintext(&encoded));
        let batches = copier.accept(rmp_serde::from_slice(&encoded).unwrap(), &self.0).unwrap();
        for batch in &batches {
            self.change(AclChange::Replicate(Box::new(batch.clone())));
        }
        batches
    }

    pub(super) fn sync(&mut self, primary: &Self) -> Vec<AclBatch> {
        let batches = self.step(&mut AclCopier::default(), primary, usize::MAX);
        assert_eq!(self.0.acl_stamp_as_secondary(), primary.stamp_as_primary());
        batches
    }

    pub(super) fn stamp_as_primary(&self) -> AclStamp {
        self.0.acl_stamp(&dc("dc1"), &dc("dc1"))
    }

    pub(super) fn restart(&mut self) {
        let restarted = State::from_records(self.0.records()).unwrap();
        assert_eq!(restarted.acl, self.0.acl);
        self.0 = restarted;
    }

    pub(super) fn restore(&mut self, saved: &Self) {
        let at = Index(self.0.index().0 + 1);
        let mut restored = State::from_records(saved.0.records().map(|record| record.rebased_to(at))).unwrap();
        restored.take_over_from(&self.0, RestoreMark { at, ..RestoreMark::default() });
        self.0 = restored;
    }
}

pub(super) fn dc(name: &str) -> DatacenterName {
    DatacenterName::new(name).unwrap()
}

pub(super) fn id(number: u32) -> AclId {
    AclId::new(&format!("{number:08x}-0000-4000-8000-000000000000")).unwrap()
}

pub(super) fn secret(number: u32) -> TokenSecret {
    TokenSecret::new(format!("s3cret-{number}"))
}

pub(super) fn has_plaintext(encoded: &[u8]) -> bool {
    encoded.windows(6).any(|window| window == b"s3cret")
}

fn grants(policy: u32) -> Grants {
    Grants { policies: vec![id(policy)], ..Grants::default() }
}

pub(super) fn policy(number: u32, service: &str) -> AclObject {
    AclObject::Policy(AclPolicy {
        id: id(number),
        name: format!("policy-{number}").into(),
        description: String::new(),
        text: String::new(),
        rules: vec![Rule::exact(Resource::Service, service, AccessLevel::Read)],
        datacenters: Vec::new(),
    })
}

pub(super) fn token(number: u32, policy: u32) -> AclToken {
    AclToken {
        accessor: id(number),
        secret: secret(number).into(),
        description: String::new(),
        roles: Vec::new(),
        grants: grants(policy),
        is_local: false,
        auth_method: None,
        created: Timestamp(0),
        expires: None,
        origin: Default::default(),
    }
}

pub(super) fn global_token(number: u32, policy: u32) -> AclObject {
    AclObject::Token(token(number, policy))
}

/// Changes to few objects with few values, so that they often undo each other. Tokens have the secrets 0 to 5.
pub(super) fn any_change() -> impl Strategy<Value = AclChange> {
    (0..11_u8, 0..3_u32, 0..3_u32).prop_map(|(kind, number, value)| {
        let object = match kind {
            0 => return AclChange::Remove(vec![AclKey::Policy(id(number))]),
            1 => return AclChange::Remove(vec![AclKey::Role(id(number))]),
            2 => return AclChange::Remove(vec![AclKey::Token(id(number))]),
            3 | 4 => policy(number, &format!("service-{number}-{value}")),
            5 => {
                let name = format!("role-{value}").into();
                AclObject::Role(AclRole { id: id(number), name, description: String::new(), grants: grants(value) })
            }
            6 => AclObject::Token(AclToken { roles: vec![id(number)], ..token(number, value) }),
            7 => AclObject::Token(AclToken { secret: secret(number + 3).into(), ..token(number, value) }),
            8 => AclObject::Token(AclToken { is_local: true, ..token(number + 10, value) }),
            9 => {
                let secret = TokenSecret::ANONYMOUS.into();
                AclObject::Token(AclToken { accessor: ANONYMOUS_TOKEN, secret, ..token(number, value) })
            }
            _ => AclObject::Admission(DatacenterAdmission::new(dc(&format!("dc{number}")), None)),
        };
        AclChange::Copy { put: vec![object], removed: Vec::new() }
    })
}
