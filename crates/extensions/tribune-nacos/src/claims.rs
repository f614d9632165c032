//! Tracks what keeps each ephemeral instance alive: gRPC connections or heartbeats. An instance is removed with its
//! last claim. Pure: the caller reports the time that has passed, and applies the results to the agent.

use std::collections::HashMap;
use std::time::Duration;

use tribune_core::{FoldedName, InstanceId, ServiceInstance};

use crate::registry::PendingRegistration;

/// How long an instance without claims is kept for an operator's values, as in Nacos.
const DEPARTED_RETENTION: Duration = Duration::from_secs(60);

/// Maximum number of such instances, which no connection pays for. Further ones are removed at once.
const DEPARTED_MAX: usize = 16_384;

/// The claims on this agent's ephemeral instances.
#[derive(Debug, Default)]
pub(crate) struct ClaimTable {
    instances: HashMap<FoldedName, InstanceClaims>,
    /// The instances that each open connection has registered, by service.
    connections: HashMap<u64, HashMap<FoldedName, Vec<InstanceId>>>,
    /// Instances without claims, with the time for which they are still kept.
    departed: HashMap<FoldedName, (InstanceId, Duration)>,
}

#[derive(Debug)]
struct InstanceClaims {
    id: InstanceId,
    /// In the order of registration.
    connections: Vec<u64>,
    heartbeat: Option<HeartbeatClaim>,
    /// A registration that the agent does not have yet.
    deferred: Option<Box<PendingRegistration>>,
}

#[derive(Debug)]
struct HeartbeatClaim {
    timeouts: HeartbeatTimeouts,
    silence: Duration,
    is_critical: bool,
}

/// The heartbeat settings of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HeartbeatTimeouts {
    pub(crate) interval: Duration,
    critical_after: Duration,
    remove_after: Duration,
}

/// The effect of missing heartbeats.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HeartbeatExpiry {
    Critical(InstanceId),
    Removed(InstanceId),
}

impl HeartbeatTimeouts {
    /// Reads the settings from an instance's metadata, where they are in milliseconds. The defaults are those of Nacos.
    pub(crate) fn of(instance: &ServiceInstance) -> Self {
        let read = |key, default| {
            let set = instance.meta.get(key).and_then(|text| text.parse::<u32>().ok()).filter(|ms| *ms > 0);
            Duration::from_millis(set.unwrap_or(default).into())
        };
        Self {
            interval: read("preserved.heart.beat.interval", 5_000),
            critical_after: read("preserved.heart.beat.timeout", 15_000),
            remove_after: read("preserved.ip.delete.timeout", 30_000),
        }
    }
}

impl ClaimTable {
    pub(crate) fn instance_count(&self) -> usize {
        self.instances.len()
    }

    /// Returns `false` if the connection is already open.
    pub(crate) fn open(&mut self, connection: u64) -> bool {
        !self.is_open(connection) && self.connections.insert(connection, HashMap::new()).is_none()
    }

    pub(crate) fn is_open(&self, connection: u64) -> bool {
        self.connections.contains_key(&connection)
    }

    /// Returns how many instances a connection has in services other than this one.
    pub(crate) fn count_others(&self, connection: u64, service: &FoldedName) -> usize {
        let services = self.connections.get(&connection).into_iter().flatten();
        services.filter(|(name, _)| *name != service).map(|(_, ids)| ids.len()).sum()
    }

    /// Drops all claims of a connection. Returns the instances to remove.
    pub(crate) fn close(&mut self, connection: u64) -> Vec<InstanceId> {
        let claimed = self.connections.remove(&connection).into_iter().flatten().flat_map(|(_, ids)| ids);
        claimed.filter(|id| self.drop_claim(connection, id)).collect()
    }

    /// Replaces the instances that an open connection has in a service. Returns the instances to remove.
    pub(crate) fn replace(&mut self, connection: u64, service: FoldedName, ids: Vec<InstanceId>) -> Vec<InstanceId> {
        let Some(services) = self.connections.get_mut(&connection) else { return Vec::new() };
        let old = if ids.is_empty() { services.remove(&service) } else { services.insert(service, ids.clone()) };
        let mut unclaimed = old.unwrap_or_default();
        unclaimed.retain(|id| self.drop_claim(connection, id));
        for id in &ids {
            self.claims_of(id).connections.push(connection);
        }
        unclaimed.retain(|id| !self.instances.contains_key(&id.folded()));
        unclaimed
    }

    /// Handles a connection's deregistration. Returns whether to remove the instance, which it is not if a later
    /// connection has registered it, as when a new process has already replaced the one that shuts down.
    pub(crate) fn deregister(&mut self, connection: u64, service: &FoldedName, id: &InstanceId) -> bool {
        let key = id.folded();
        if let Some(services) = self.connections.get_mut(&connection)
            && let Some(ids) = services.get_mut(service)
        {
            ids.retain(|it| it.folded() != key);
            if ids.is_empty() {
                services.remove(service);
            }
        }

        if self.instances.get(&key).is_some_and(|claims| claims.connections.last() == Some(&connection)) {
            self.forget(id);
            return true;
        }
        self.drop_claim(connection, id)
    }

    /// Returns the instances that a connection has in a service.
    pub(crate) fn claimed_by(&self, connection: u64, service: &FoldedName) -> &[InstanceId] {
        let ids = self.connections.get(&connection).and_then(|services| services.get(service));
        ids.map(Vec::as_slice).unwrap_or_default()
    }

    /// Drops all claims on an instance. Returns whether it had any.
    pub(crate) fn forget(&mut self, id: &InstanceId) -> bool {
        self.instances.remove(&id.folded()).is_some()
    }

    /// Keeps a registration until it is taken, or until the last claim on its instance ends.
    pub(crate) fn defer(&mut self, id: &InstanceId, pending: PendingRegistration) {
        self.claims_of(id).deferred = Some(Box::new(pending));
    }

    pub(crate) fn deferred(&self) -> impl Iterator<Item = &PendingRegistration> {
        self.instances.values().filter_map(|claims| claims.deferred.as_deref())
    }

    pub(crate) fn take_deferred(&mut self, id: &InstanceId) -> Option<PendingRegistration> {
        self.instances.get_mut(&id.folded())?.deferred.take().map(|pending| *pending)
    }

    /// Starts the retention of an instance without claims, which a new claim ends. Returns `false` if there is no room.
    pub(crate) fn keep_departed(&mut self, id: &InstanceId) -> bool {
        let has_room = self.departed.len() < DEPARTED_MAX;
        if has_room {
            self.departed.insert(id.folded(), (id.clone(), DEPARTED_RETENTION));
        }
        has_room
    }

    /// Lets time pass for the departed instances. Returns those to remove.
    pub(crate) fn expire_departed(&mut self, elapsed: Duration) -> Vec<InstanceId> {
        self.departed.values_mut().for_each(|(_, left)| *left = left.saturating_sub(elapsed));
        self.departed.extract_if(|_, (_, left)| left.is_zero()).map(|(_, (id, _))| id).collect()
    }

    /// Returns whether a connection keeps the instance alive.
    pub(crate) fn has_connection(&self, id: &InstanceId) -> bool {
        self.instances.get(&id.folded()).is_some_and(|claims| !claims.connections.is_empty())
    }

    /// Records a heartbeat. Returns whether the instance had been reported as critical.
    pub(crate) fn beat(&mut self, instance: &ServiceInstance) -> bool {
        let timeouts = HeartbeatTimeouts::of(instance);
        let claim = HeartbeatClaim { timeouts, silence: Duration::ZERO, is_critical: false };
        self.claims_of(&instance.id).heartbeat.replace(claim).is_some_and(|old| old.is_critical)
    }

    /// Records the health that a registration has reported, so that a heartbeat or its absence changes it again.
    pub(crate) fn note_health(&mut self, id: &InstanceId, is_healthy: bool) {
        if let Some(heartbeat) = self.instances.get_mut(&id.folded()).and_then(|claims| claims.heartbeat.as_mut()) {
            heartbeat.is_critical = !is_healthy;
        }
    }

    /// Lets time pass for all heartbeats.
    pub(crate) fn advance(&mut self, elapsed: Duration) -> Vec<HeartbeatExpiry> {
        let mut expired = Vec::new();
        self.instances.retain(|_, claims| {
            let Some(heartbeat) = &mut claims.heartbeat else { return true };
            // The last heartbeat may have arrived just before this step, so the step does not count yet.
            let silence = heartbeat.silence;
            heartbeat.silence += elapsed;

            let is_only_claim = claims.connections.is_empty();
            if silence >= heartbeat.timeouts.remove_after {
                claims.heartbeat = None;
                expired.extend(is_only_claim.then(|| HeartbeatExpiry::Removed(claims.id.clone())));
                return !is_only_claim;
            }

            if silence >= heartbeat.timeouts.critical_after && is_only_claim && !heartbeat.is_critical {
                heartbeat.is_critical = true;
                expired.push(HeartbeatExpiry::Critical(claims.id.clone()));
            }
            true
        });
        expired
    }

    fn claims_of(&mut self, id: &InstanceId) -> &mut InstanceClaims {
        let new = || InstanceClaims { id: id.clone(), connections: Vec::new(), heartbeat: None, deferred: None };
        self.departed.remove(&id.folded());
        self.instances.entry(id.folded()).or_insert_with(new)
    }

    /// Returns whether this was the last claim on the instance.
    fn drop_claim(&mut self, connection: u64, id: &InstanceId) -> bool {
        let Some(claims) = self.instances.get_mut(&id.folded()) else { return false };
        claims.connections.retain(|it| *it != connection);
        let is_unclaimed = claims.connections.is_empty() && claims.heartbeat.is_none();
        if is_unclaimed {
            self.forget(id);
        }
        is_unclaimed
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::ServiceName;

    use super::*;

    fn ids(names: &[&str]) -> Vec<InstanceId> {
        names.iter().map(|name| InstanceId::new(*name).unwrap()).collect()
    }

    fn web() -> FoldedName {
        FoldedName::new("web")
    }

    fn instance() -> ServiceInstance {
        ServiceInstance::new(ids(&["a"]).remove(0), ServiceName::new("web").unwrap())
    }

    /// Returns a table in which connections 1 and 2 have registered instance `a`, in this order.
    fn claimed_twice() -> ClaimTable {
        let mut table = ClaimTable::default();
        for connection in [1, 2] {
            table.open(connection);
            assert_eq!(table.replace(connection, web(), ids(&["a"])), []);
        }
        table
    }

    /// Advances in steps of a second, and returns the expiries with the step in which they happened.
    fn run(table: &mut ClaimTable, seconds: u32) -> Vec<(u32, HeartbeatExpiry)> {
        let step = |at| table.advance(Duration::from_secs(1)).into_iter().map(move |it| (at, it));
        (1..=seconds).flat_map(step).collect()
    }

    #[test]
    fn a_registration_replaces_the_connections_instances_of_that_service() {
        let mut table = ClaimTable::default();
        table.open(1);
        table.replace(1, FoldedName::new("db"), ids(&["d"]));
        table.replace(1, web(), ids(&["a", "b"]));
        assert_eq!(table.replace(1, web(), ids(&["B", "c"])), ids(&["a"]));
        assert_eq!(table.replace(1, web(), Vec::new()), ids(&["B", "c"]));
        assert_eq!(table.close(1), ids(&["d"]));
        assert!(table.instances.is_empty() && table.connections.is_empty());
    }

    #[test]
    fn an_instance_lasts_until_its_last_connection_closes() {
        for [first, second] in [[1, 2], [2, 1]] {
            let mut table = claimed_twice();
            assert_eq!(table.close(first), []);
            assert_eq!(table.close(second), ids(&["a"]));
        }
    }

    #[test]
    fn only_the_latest_connection_can_deregister() {
        let mut table = claimed_twice();
        let id = instance().id;
        assert!(!table.deregister(3, &web(), &id) && !table.deregister(1, &web(), &id));
        assert!(table.deregister(2, &web(), &id));
        let mut table = claimed_twice();
        assert!(table.deregister(2, &web(), &id));
        assert_eq!(table.close(1), []);
    }

    #[test]
    fn missing_heartbeats_make_an_instance_critical_and_then_remove_it() {
        let mut table = ClaimTable::default();
        let id = instance().id;
        assert!(!table.beat(&instance()));
        assert_eq!(run(&mut table, 20), [(16, HeartbeatExpiry::Critical(id.clone()))]);
        assert!(table.beat(&instance()));
        let expected = [(16, HeartbeatExpiry::Critical(id.clone())), (31, HeartbeatExpiry::Removed(id))];
        assert_eq!(run(&mut table, 60), expected);
        assert_eq!(table.instance_count(), 0);
    }

    #[test]
    fn a_departed_instance_expires_unless_it_is_claimed_again() {
        let mut table = ClaimTable::default();
        assert!(ids(&["a", "b"]).iter().all(|id| table.keep_departed(id)));
        assert_eq!(table.expire_departed(DEPARTED_RETENTION / 2), []);
        table.beat(&instance());
        assert_eq!(table.expire_departed(DEPARTED_RETENTION / 2), ids(&["b"]));
        let many = (0..=DEPARTED_MAX).map(|number| InstanceId::new(number.to_string()).unwrap());
        assert_eq!(many.filter(|id| table.keep_departed(id)).count(), DEPARTED_MAX);
    }

    #[test]
    fn metadata_overrides_the_timeouts() {
        let meta = [("preserved.heart.beat.timeout", "2000"), ("preserved.ip.delete.timeout", "4000")];
        let meta = meta.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
        let mut table = ClaimTable::default();
        table.beat(&ServiceInstance { meta, ..instance() });
        assert_eq!(run(&mut table, 9).iter().map(|it| it.0).collect::<Vec<_>>(), [3, 5]);
    }

    #[test]
    fn missing_heartbeats_do_not_affect_an_instance_with_a_connection() {
        let mut table = claimed_twice();
        table.beat(&instance());
        assert_eq!(run(&mut table, 60), []);
        assert_eq!([table.close(1), table.close(2)].concat(), ids(&["a"]));
    }
}
