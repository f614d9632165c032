//! Tests of how a host keeps and loses its name.

use super::*;
use crate::acl::HostChange;
use crate::authority::Authority;
use crate::membership::{HostAbsences, Liveness, Member, UnknownNodes, fail_missing_nodes, reconcile_members};
use crate::state::acl::hosts::{ABSENT_HOSTS_MAX, FORMER_HOSTS_MAX};
use crate::state::{DatacenterRebuild, RebuildError};
use crate::{InstanceId, ServiceInstance, ServiceName};

impl Inviter {
    /// Returns a datacenter in which `db1` has enrolled with the token "db" and runs an instance. Invitation 1 is for
    /// clients, 2 may also replace `db*`, and 3 is for servers.
    fn with_db1() -> Self {
        let mut inviter = Self::default();
        inviter.invite(1, InvitedRole::Client, u32::MAX);
        let plain = inviter.0.acl.invitation(&id(1)).unwrap().clone();
        let replacing = Invitation { id: id(2), replaces: "DB*".into(), ..plain };
        inviter.change(AclChange::Put { object: AclObject::Invitation(replacing), is_new: true });
        inviter.invite(3, InvitedRole::Server, 9);

        inviter.enroll(&host(1, applicant("db1", "db")));
        inviter.gossip(Liveness::Alive);
        let service = ServiceInstance::new(InstanceId::new("db").unwrap(), ServiceName::new("db").unwrap());
        inviter.apply(Registration { service: Some(service), ..Registration::new(db1()) }.into());
        inviter
    }

    /// Runs a round of the leader in which gossip says this about `db1`.
    fn gossip(&mut self, liveness: Liveness) {
        let members = [Member { node: db1(), liveness, server: None }];
        let commands = reconcile_members(&members, UnknownNodes::Remove, self.0.view(&Authority::Unrestricted));
        for command in commands.unwrap() {
            self.apply(command);
        }
    }

    fn restore(&mut self, archive: &Self) {
        let at = Index(self.0.index().max(archive.0.index()).0 + 1);
        let mut restored = State::from_records(archive.0.records().map(|record| record.rebased_to(at))).unwrap();
        restored.take_over_from(&self.0, RestoreMark { at, ..RestoreMark::default() });
        self.0 = State::from_records(restored.records()).unwrap();
        assert_eq!(self.0.acl.hosts, restored.acl.hosts);
    }

    /// Returns whether the first token of `db1`, a node and an instance exist.
    fn traces(&self) -> [bool; 3] {
        [self.has_token("db"), !self.0.nodes.is_empty(), !self.0.services.is_empty()]
    }

    fn id_of(&self, name: &str) -> AclId {
        self.0.acl.host_named(name).unwrap().id.clone()
    }
}

fn db1() -> Node {
    Node::new(NodeName::new("db1").unwrap(), "10.0.0.1")
}

fn expel(keeps_invitation: bool) -> Command {
    HostChange::Expel { node: db1().name, keeps_invitation }.into()
}

fn leave(name: &str) -> Command {
    HostChange::Leave(NodeName::new(name).unwrap()).into()
}

fn server(name: &str) -> Enrollment {
    host(3, HostApplicant { is_server: true, ..applicant(name, name) })
}

#[test]
fn gossip_frees_no_name() {
    let mut inviter = Inviter::with_db1();
    for liveness in [Liveness::Failed, Liveness::Left] {
        inviter.gossip(liveness);
        assert_eq!(inviter.enroll(&host(1, applicant("db1", "thief"))), "name_in_use");
        assert_eq!(inviter.enroll(&server("db1")), "name_in_use");
    }
}

#[test]
fn neither_gossip_nor_a_restore_undoes_the_end_of_a_host() {
    let saved = Inviter::with_db1();
    assert_eq!(saved.traces(), [true; 3]);
    let replacement = AclChange::Enroll(Box::new(host(2, applicant("db1", "new"))));
    let deletion = AclChange::Remove(vec![AclKey::Token(saved.id_of("db1"))]);
    let retirement = AclChange::Host(HostChange::Retire(saved.id_of("db1")));
    let changes = [replacement, deletion, retirement].map(|change| Command::Acl(Box::new(change)));
    for end in changes.into_iter().chain([expel(false)]) {
        let mut running = saved.clone();
        running.apply(end.clone());
        assert_eq!(running.traces(), [false; 3], "{end:?}");

        let hosts = running.0.acl.hosts.clone();
        running.restore(&saved);
        running.gossip(Liveness::Alive);
        assert_eq!(running.traces(), [false; 3], "{end:?}");
        assert_eq!(running.0.acl.hosts, hosts);
    }
}

#[test]
fn a_client_invitation_replaces_only_matching_client_hosts() {
    let mut inviter = Inviter::with_db1();
    inviter.enroll(&host(1, applicant("web1", "web")));
    inviter.enroll(&server("db-server"));
    inviter.apply(Registration::new(Node::new(NodeName::new("db-external").unwrap(), "10.0.0.9")).into());
    inviter.enroll(&server("absent-server"));
    inviter.apply(leave("absent-server"));
    for name in ["web1", "db-server", "db-external", "absent-server"] {
        assert_eq!(inviter.enroll(&host(2, applicant(name, "new"))), "name_in_use", "{name}");
    }
}

#[test]
fn a_host_that_has_left_is_expelled_once_with_its_invitation() {
    let mut inviter = Inviter::with_db1();
    inviter.apply(leave("db1"));
    assert_eq!(inviter.0.acl.last_expulsion(), Index(0));
    assert_eq!(inviter.apply(expel(true)), CommandOutcome::Applied);
    let expelled = inviter.0.index();
    assert_eq!(inviter.enroll(&host(1, applicant("web1", "one"))), "applied");

    inviter.apply(expel(false));
    assert_eq!(inviter.enroll(&host(1, applicant("web2", "two"))), "revoked");
    assert_eq!(inviter.0.acl.last_expulsion(), expelled);
}

#[test]
fn an_absent_host_returns_with_its_key_unless_its_name_was_taken() {
    let present = Inviter::with_db1();
    for absence in [leave("db1"), HostChange::Reap(vec![present.id_of("db1")]).into()] {
        let mut inviter = present.clone();
        inviter.apply(absence);
        inviter.gossip(Liveness::Left);
        assert_eq!(inviter.traces(), [true, false, false]);

        let mut taken = inviter.clone();
        assert_eq!(taken.enroll(&host(1, applicant("db1", "new"))), "applied");
        assert!(!taken.has_token("db"));
        assert_eq!(taken.enroll(&host(2, applicant("other", "db"))), "key_revoked");

        let meta = [(crate::membership::AGENT_META_KEY.into(), "".into())].into_iter().collect();
        inviter.apply(Registration::new(Node { meta, ..db1() }).into());
        assert_eq!(inviter.0.acl.host_named("db1"), present.0.acl.host_named("db1"));
    }
}

#[test]
fn a_forgotten_agent_enrolls_again_only_under_a_free_name() {
    let mut inviter = Inviter::with_db1();
    let returning = host(2, HostApplicant { is_returning: true, ..applicant("db1", "db") });
    let first_id = inviter.id_of("db1");
    assert_eq!(inviter.enroll(&returning), "unchanged");
    inviter.apply(HostChange::Retire(first_id.clone()).into());

    let mut taken = inviter.clone();
    taken.enroll(&host(1, applicant("db1", "new")));
    assert_eq!(taken.enroll(&returning), "name_in_use");

    assert_eq!(inviter.enroll(&returning), "applied");
    assert_ne!(inviter.id_of("db1"), first_id);
    inviter.apply(expel(true));
    assert_eq!(inviter.enroll(&returning), "key_revoked");
}

#[test]
fn only_the_host_that_was_absent_longest_is_forgotten() {
    let mut inviter = Inviter::with_db1();
    let template = inviter.0.acl.host_named("db1").unwrap().clone();
    inviter.apply(HostChange::Reap(vec![template.id.clone()]).into());
    let absent_since = Some(Index(inviter.0.index().0 + 1));
    for number in 1..ABSENT_HOSTS_MAX {
        let name = format!("web{number}");
        let key = credential(&name).key;
        let node = NodeName::new(name.as_str()).unwrap();
        let host = EnrolledHost { id: id(number as u16), node, key, absent_since, ..template.clone() };
        inviter.0.acl.hosts.insert_record(crate::state::HostTableRecord::Enrolled(host));
    }
    inviter.enroll(&host(1, applicant("last", "last")));
    assert!(inviter.has_token("db"));
    inviter.apply(leave("last"));
    assert_eq!(["db", "last"].map(|secret| inviter.has_token(secret)), [false, true]);
    assert_eq!(inviter.0.acl.hosts().count(), ABSENT_HOSTS_MAX);
}

#[test]
fn a_host_that_gossip_has_forgotten_fails_and_keeps_its_node_until_it_has_left() {
    let mut inviter = Inviter::with_db1();
    for expected in [[true; 3], [true, false, false]] {
        let state = inviter.0.clone();
        let mut members = Vec::new();
        fail_missing_nodes(&mut members, UnknownNodes::Remove, state.view(&Authority::Unrestricted));
        assert!(members.iter().all(|member| member.liveness == Liveness::Missing));
        for command in reconcile_members(&members, UnknownNodes::Remove, state.view(&Authority::Unrestricted)).unwrap()
        {
            inviter.apply(command);
        }
        assert_eq!(inviter.traces(), expected);
        inviter.apply(leave("db1"));
    }
}

#[test]
fn expelling_a_server_revokes_every_open_invitation() {
    let mut inviter = Inviter::with_db1();
    inviter.enroll(&server("server2"));
    inviter.apply(HostChange::Expel { node: NodeName::new("server2").unwrap(), keeps_invitation: false }.into());
    assert_eq!(inviter.enroll(&host(1, applicant("web1", "one"))), "revoked");
}

#[test]
fn a_host_gives_up_only_its_own_name() {
    let mut inviter = Inviter::with_db1();
    inviter.enroll(&host(1, applicant("web1", "web")));
    let scope = AccessScope { datacenter: dc("dc1"), default: DefaultPolicy::Deny };
    let token = inviter.0.authorize(&TokenSecret::new("db"), &scope, Timestamp(1)).unwrap();
    let holder = Authority::Token(token.into());
    let commands = [leave("db1"), leave("web1"), expel(false)];
    assert_eq!(commands.map(|command| inviter.0.permit(&holder, &command).is_ok()), [true, false, false]);
}

#[test]
fn a_rebuilt_datacenter_takes_the_clients_and_expulsions_of_an_archive_but_no_server() {
    let mut lost = Inviter::with_db1();
    lost.enroll(&server("server2"));
    let older = lost.clone();
    lost.apply(expel(false));

    let mut rebuilt = Inviter::default();
    rebuilt.restore(&older);
    assert_eq!(rebuilt.traces(), [true; 3]);
    assert_eq!(rebuilt.id_of("db1"), older.id_of("db1"));
    assert!(!rebuilt.has_token("server2") && rebuilt.0.acl.host_named("server2").is_none());
    for archive in [&lost, &older] {
        rebuilt.restore(archive);
        assert_eq!(rebuilt.traces(), [false; 3]);
    }
}

#[test]
fn a_restore_revives_no_host_whose_tombstone_was_evicted() {
    let saved = Inviter::with_db1();
    let mut running = saved.clone();
    running.apply(HostChange::Retire(saved.id_of("db1")).into());
    let mut former = running.0.acl.former_host("db1").unwrap().clone();
    for number in 0..FORMER_HOSTS_MAX {
        former.host.node = NodeName::new(format!("web{number}").as_str()).unwrap();
        running.0.acl.hosts.insert_record(crate::state::HostTableRecord::Former(former.clone()));
    }
    assert_eq!(running.0.acl.former_host("db1"), None);
    running.restore(&saved);
    assert_eq!(running.traces(), [false; 3]);
}

#[test]
fn a_host_is_reaped_only_after_an_unbroken_absence() {
    let mut inviter = Inviter::with_db1();
    let mut absences = HostAbsences::new(Duration::from_secs(10));
    for (seconds, liveness, reaped) in [
        (0, Liveness::Failed, 0),
        (9, Liveness::Alive, 0),
        (10, Liveness::Failed, 0),
        (19, Liveness::Left, 0),
        (20, Liveness::Left, 1),
    ] {
        inviter.gossip(liveness);
        let due = absences.observe(inviter.0.view(&Authority::Unrestricted), &[], Duration::from_secs(seconds));
        assert_eq!(due.len(), reaped, "after {seconds} s");
    }
}

#[test]
fn a_server_is_not_reaped_until_it_is_out_of_raft() {
    let mut inviter = Inviter::with_db1();
    inviter.enroll(&server("server2"));
    let mut absences = HostAbsences::new(Duration::ZERO);
    let everything = Authority::unrestricted();
    let view = inviter.0.view(&everything);
    assert!(absences.observe(view, &[FoldedName::new("server2")], Duration::ZERO).is_empty());
    assert_eq!(absences.observe(view, &[], Duration::ZERO), [inviter.id_of("server2")]);
}

#[test]
fn rebuild_keeps_client_hosts_and_expulsions_but_no_server_or_invitation() {
    let mut saved = Inviter::with_db1();
    for name in ["s1", "s2", "s3"] {
        assert_eq!(saved.enroll(&host(3, HostApplicant { is_server: true, ..applicant(name, name) })), "applied");
    }
    saved.change(AclChange::Host(HostChange::Expel { node: NodeName::new("s3").unwrap(), keeps_invitation: true }));
    let rebuild_on = |name: &str| {
        let node = NodeName::new(name).unwrap();
        let rebuild = DatacenterRebuild {
            datacenter: dc("dc1"),
            node,
            credential: credential("new"),
            now: EXPIRES,
            is_rehearsal: false,
        };
        rebuild.build_state(saved.0.records().collect())
    };
    assert!(matches!(rebuild_on("DB1"), Err(RebuildError::NameInUse(_))));

    let rebuilt = Inviter(State::from_records(rebuild_on("s1").unwrap().records()).unwrap());
    assert_eq!(rebuilt.traces(), [true; 3]);
    assert_eq!(["new", "s1", "s2", "s3"].map(|secret| rebuilt.has_token(secret)), [true, false, false, false]);
    let acl = &rebuilt.0.acl;
    assert_eq!((acl.hosts().count(), acl.invitations().count()), (2, 0));
    assert!(acl.is_expelled_server("s3"));
    assert_eq!(acl.last_server_expulsion(), saved.0.acl.last_server_expulsion());
    assert_eq!(rebuilt.0.index_at(DatacenterRebuild::LOG_POSITION), rebuilt.0.index());
    assert!(rebuilt.0.index() > saved.0.index());
}

#[test]
fn an_operator_has_the_rights_of_its_role_for_as_long_as_its_host_is_enrolled() {
    let rights = |inviter: &Inviter, secret: TokenSecret| {
        let scope = AccessScope { datacenter: dc("dc1"), default: DefaultPolicy::Deny };
        let rights = inviter.0.authorize(&secret, &scope, Timestamp(1))?.rights;
        Some([rights.allows(Resource::Operator, "", Access::Read), rights.allows(Resource::Acl, "", Access::Write)])
    };
    let operator = |secret: &str| TokenSecret::new(secret).to_operator();
    let mut inviter = Inviter::with_db1();
    inviter.enroll(&host(3, HostApplicant { is_server: true, ..applicant("s1", "server") }));

    // This archive does not even have the built-in policies.
    inviter.restore(&Inviter::default());
    assert_eq!(rights(&inviter, operator("server")), Some([true, true]));
    assert_eq!(rights(&inviter, operator("db")), Some([true, false]));
    assert_eq!(rights(&inviter, TokenSecret::new("server")), Some([false, false]));
    for secret in [operator(""), operator("anonymous"), operator("server").to_operator()] {
        assert_eq!(rights(&inviter, secret), None);
    }

    let before = inviter.clone();
    let object = AclObject::Token(before.0.acl.token_by_secret(&operator("db")).unwrap().clone());
    let key = object.key();
    assert!(matches!(inviter.change(AclChange::Put { object, is_new: false }), CommandOutcome::Refused(_)));
    inviter.apply(expel(false));
    assert!(inviter.0.acl.keys_changed_since(&before.0.acl).contains(&key));
    inviter.restore(&before);
    assert_eq!(rights(&inviter, operator("db")), None);
}

#[test]
fn a_stopped_host_keeps_its_node_id_while_it_is_enrolled() {
    let may_register = |inviter: &Inviter, secret: &str, node: &Node| {
        let scope = AccessScope { datacenter: dc("dc1"), default: DefaultPolicy::Deny };
        let token = inviter.0.authorize(&TokenSecret::new(secret), &scope, Timestamp(1)).unwrap();
        inviter.0.permit(&Authority::Token(token.into()), &Registration::new(node.clone()).into()).is_ok()
    };
    let mut inviter = Inviter::with_db1();
    inviter.enroll(&host(1, applicant("web1", "web")));
    let meta = [(crate::membership::AGENT_META_KEY.into(), "".into())].into_iter().collect();
    let own = Node { id: "abc".into(), meta, ..db1() };
    inviter.apply(Registration::new(own.clone()).into());
    let target = crate::DeregistrationTarget::Node;
    inviter.apply(Command::Deregister(crate::Deregistration { node: own.name.clone(), target }));

    let other = Node { id: "ABC".into(), ..Node::new(NodeName::new("web1").unwrap(), "10.0.0.2") };
    for (secret, node, is_owner) in [("db", &own, true), ("web", &other, false)] {
        assert_eq!(may_register(&inviter, secret, node), is_owner);
        let mut member = Member { node: node.clone(), liveness: Liveness::Alive, server: None };
        member.restrict_to_catalog(UnknownNodes::Remove, inviter.0.view(&Authority::Unrestricted));
        assert_eq!(member.liveness == Liveness::Alive, is_owner);
    }
    inviter.apply(expel(true));
    assert!(may_register(&inviter, "web", &other));
}
