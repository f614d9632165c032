//! The difference between the instances that the node has and those that it should have. Pure.

use std::collections::{BTreeMap, HashMap, HashSet};

use tribune_client::catalog::NodeService;
use tribune_client::health::HealthCheck;
use tribune_client::txn::TxnOperation;

use super::backends::BackendReadiness;
use super::cache::ServiceKey;
use super::instances::{DesiredInstance, DesiredService, NAMESPACE_KEY, SOURCE, SOURCE_KEY, fingerprint};

const CHECK_NAME: &str = "Kubernetes Readiness Check";
const CHECK_ID_PREFIX: &str = "kubernetes:";

/// The synced instances on the node, by their IDs in lowercase, because the registry ignores case.
#[derive(Default)]
pub(super) struct RegisteredInstances(BTreeMap<String, RegisteredInstance>);

#[derive(Clone)]
pub(super) struct RegisteredInstance {
    id: String,
    fingerprint: u64,
    /// `None` if the check is missing or was changed by someone else.
    readiness: Option<BackendReadiness>,
    /// The namespace and the address of an instance without that check, such as one from Consul's sync.
    adopted: Option<(String, String)>,
}

/// A write that concerns one instance.
pub(super) struct InstanceChange<'a> {
    /// The instance's ID in lowercase.
    pub(super) key: String,
    /// Its Service, or `None` for a removal.
    pub(super) owner: Option<&'a ServiceKey>,
    /// The new record, unless only the check changes.
    record: Option<&'a NodeService>,
    /// The instance after the write, or `None` for a removal.
    result: Option<RegisteredInstance>,
}

impl RegisteredInstances {
    /// Ignores instances that did not come from Kubernetes, and checks that the sync did not write.
    pub(super) fn new(services: impl IntoIterator<Item = NodeService>, checks: &[HealthCheck]) -> Self {
        let synced = services.into_iter().filter(|it| it.meta.get(SOURCE_KEY).is_some_and(|source| source == SOURCE));
        let describe = |it: NodeService| {
            let key = it.id.to_lowercase();
            let fingerprint = fingerprint(&it);
            let adopted = it.meta.get(NAMESPACE_KEY).cloned().zip(Some(it.address));
            (key, RegisteredInstance { id: it.id, fingerprint, readiness: None, adopted })
        };
        let mut all: BTreeMap<_, _> = synced.map(describe).collect();
        for check in checks.iter().filter(|it| it.check_id.strip_prefix(CHECK_ID_PREFIX) == Some(&it.service_id)) {
            let mut known =
                [BackendReadiness::Ready, BackendReadiness::NotReady, BackendReadiness::Terminating].into_iter();
            if let Some(instance) = all.get_mut(&check.service_id.to_lowercase()) {
                instance.readiness = known.find(|it| status_and_output(*it) == (&check.status, &check.output));
                instance.adopted = None;
            }
        }
        Self(all)
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the writes that are due, removals last, so that a service that is renamed or adopted is never empty.
    ///
    /// A Service that is invalid or `is_rejected` gets no new instances. Those that it has keep following their
    /// backends, so that a mistake in an annotation neither removes a service nor leaves dead addresses in it.
    pub(super) fn plan<'a>(
        &self,
        desired: impl Iterator<Item = (&'a ServiceKey, &'a DesiredService)>,
        is_rejected: impl Fn(&ServiceKey) -> bool,
    ) -> Vec<InstanceChange<'a>> {
        let mut changes = Vec::new();
        let mut desired_keys = HashSet::new();
        let mut frozen = HashMap::new();

        // Adopted instances have other IDs. They stay while their addresses are ready and cannot be registered anew.
        let mut irreplaceable = HashSet::new();
        for (owner, service) in desired {
            match &service.instances {
                Ok(instances) if !is_rejected(owner) => {
                    for instance in instances {
                        let key = instance.record.id.to_lowercase();
                        changes.extend(self.plan_instance(&key, owner, instance));
                        desired_keys.insert(key);
                    }
                }
                _ => {
                    for (hash, (address, readiness)) in &service.backends {
                        frozen.insert(hash.as_str(), (owner, *readiness));
                        irreplaceable.extend((*readiness == BackendReadiness::Ready).then_some((&owner.0, address)));
                    }
                }
            }
        }

        for (key, old) in self.0.iter().filter(|(key, _)| !desired_keys.contains(*key)) {
            let (owner, result) = match key.rsplit('-').next().and_then(|hash| frozen.get(hash)) {
                Some((_, readiness)) if old.readiness == Some(*readiness) => continue,
                Some(&(owner, readiness)) => {
                    (Some(owner), Some(RegisteredInstance { readiness: Some(readiness), ..old.clone() }))
                }
                None if old.adopted.as_ref().is_some_and(|it| irreplaceable.contains(&(&it.0, &it.1))) => continue,
                None => (None, None),
            };
            changes.push(InstanceChange { key: key.clone(), owner, record: None, result });
        }

        // A change of readiness is the most urgent.
        changes.sort_by_key(|change| (change.result.is_none(), change.record.is_some()));
        changes
    }

    fn plan_instance<'a>(
        &self,
        key: &str,
        owner: &'a ServiceKey,
        new: &'a DesiredInstance,
    ) -> Option<InstanceChange<'a>> {
        let fingerprint = new.fingerprint;
        let readiness = Some(new.readiness);
        let same = self.0.get(key).filter(|old| old.fingerprint == fingerprint);
        same.is_none_or(|old| old.readiness != readiness).then(|| InstanceChange {
            key: key.to_owned(),
            owner: Some(owner),
            record: same.is_none().then_some(&new.record),
            result: Some(RegisteredInstance { id: new.record.id.clone(), fingerprint, readiness, adopted: None }),
        })
    }

    /// Records a change that has been committed.
    pub(super) fn apply(&mut self, change: &InstanceChange<'_>) {
        match &change.result {
            Some(instance) => self.0.insert(change.key.clone(), instance.clone()),
            None => self.0.remove(&change.key),
        };
    }
}

impl InstanceChange<'_> {
    /// Returns the operations, which must be in one transaction: an instance without its check would be passing.
    pub(super) fn operations(&self, node: &str) -> Vec<TxnOperation> {
        let Some(RegisteredInstance { id, readiness: Some(readiness), .. }) = &self.result else {
            return vec![TxnOperation::delete_service(node, &self.key)];
        };

        let (status, output) = status_and_output(*readiness);
        let check = HealthCheck {
            node: node.to_owned(),
            check_id: format!("{CHECK_ID_PREFIX}{id}"),
            name: CHECK_NAME.to_owned(),
            status: status.to_owned(),
            output: output.to_owned(),
            service_id: id.clone(),
            ..HealthCheck::default()
        };

        let record = self.record.map(|record| TxnOperation::set_service(node, record));
        record.into_iter().chain([TxnOperation::set_check(&check)]).collect()
    }
}

pub(super) fn status_and_output(readiness: BackendReadiness) -> (&'static str, &'static str) {
    match readiness {
        BackendReadiness::Ready => ("passing", "ready"),
        BackendReadiness::NotReady => ("critical", "not ready"),
        BackendReadiness::Terminating => ("critical", "terminating"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sync::instances::tests::desired;

    /// Applies the plan, and describes it by one letter per change: a record, a check or a removal.
    fn sync(registered: &mut RegisteredInstances, desired: &DesiredService, is_rejected: bool) -> String {
        let key = ("shop".to_owned(), "web".to_owned());
        let changes = registered.plan([(&key, desired)].into_iter(), |_| is_rejected);
        changes.iter().for_each(|change| registered.apply(change));
        let letter = |it: &InstanceChange<'_>| {
            if it.record.is_some() {
                'R'
            } else if it.result.is_some() {
                'c'
            } else {
                '-'
            }
        };
        changes.iter().map(letter).collect()
    }

    #[test]
    fn only_differences_are_written_and_removals_come_last() {
        let registered = &mut RegisteredInstances::default();
        assert_eq!(sync(registered, &desired(&[], &[true, true]), false), "RR");
        assert_eq!(sync(registered, &desired(&[], &[true, true]), false), "");
        assert_eq!(sync(registered, &desired(&[], &[true, false, true]), false), "cR");
        assert_eq!(sync(registered, &desired(&[("name", "new")], &[true]), false), "R---");
    }

    #[test]
    fn a_service_that_cannot_be_registered_keeps_following_its_pods() {
        for (annotation, is_rejected) in [(("weight", "heavy"), false), (("name", "denied"), true)] {
            let registered = &mut RegisteredInstances::default();
            sync(registered, &desired(&[], &[true, true, true]), false);
            assert_eq!(sync(registered, &desired(&[annotation], &[true, false]), is_rejected), "c-");
            assert_eq!(sync(registered, &desired(&[annotation], &[true, false, true]), is_rejected), "");
        }
    }

    #[test]
    fn an_adopted_instance_stays_while_it_is_ready_and_has_no_replacement() {
        let mut adopted = desired(&[], &[true]).instances.unwrap().remove(0).record;
        adopted.id = "left-by-consul".to_owned();
        let plan = |service| sync(&mut RegisteredInstances::new([adopted.clone()], &[]), &service, false);
        assert_eq!(plan(desired(&[("weight", "0")], &[true])), "");
        assert_eq!(plan(desired(&[("weight", "0")], &[false])), "-");
        assert_eq!(plan(desired(&[], &[true])), "R-");
    }

    #[test]
    fn foreign_instances_are_not_modified() {
        let mut synced = desired(&[], &[true]).instances.unwrap().remove(0).record;
        let manual = NodeService { id: "manual".to_owned(), ..NodeService::default() };
        synced.id = "left-by-consul".to_owned();
        assert_eq!(sync(&mut RegisteredInstances::new([synced, manual], &[]), &desired(&[], &[]), false), "-");
    }
}
