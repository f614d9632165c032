//! The examples at the end of the help of common commands.

use clap::Command;

/// Command lines without `tribune`. Each is shown in the help of the command that it runs.
const EXAMPLES: &[&str] = &[
    "acl bootstrap",
    "acl offboard -dry-run user1@example.com",
    "acl offboard -force 5f6a4fa9",
    "acl policy create -name=billing -rules=@billing.hcl",
    "acl policy read -name=billing",
    "acl role create -name=oncall -policy-name=billing",
    "acl token create -description=ci -policy-name=billing -expires-ttl=12h",
    "acl token create -description=web -service-identity=web",
    "acl token list -format=table",
    "acl token read -self -expanded",
    "acl token update -accessor-id=5f6a4fa9 -append-policy-name=billing",
    "acl why key:write app/limit",
    "acl why -accessor=5f6a4fa9 service:read web",
    "acl why -who key:write app/limit",
    "agent -dev",
    "agent -config-dir=/etc/tribune.d",
    "apply -diff cluster/",
    "apply cluster/",
    "apply -prune -datacenter=dc2 cluster/",
    "backup save dc1.backup",
    "backup save -dir=/mnt/backups -keep=30",
    "backup verify -secret-file=dc1.secret dc1.backup",
    "callers web",
    "callers -since=30d -format=json web",
    "catalog nodes -service=web",
    "catalog register -node=rds-1 -name=db -address=10.20.0.5 -port=5432",
    "catalog services -tags -datacenter=dc2",
    "config list -kind=sameness-group",
    "config write failover.hcl",
    "event -name=deploy -service=web",
    "expel web-1",
    "export cluster/",
    "export -force -exclude=jobs/ cluster/",
    "federation",
    "federation drain dc2",
    "federation remove dc3",
    "force-leave -prune db-1",
    "health",
    "health web",
    "health -datacenter=_all web",
    "health -wait=1m -node=web1 web",
    "history -service=web -since=1h",
    "history -key=app/limit",
    "history -kind=acl",
    "history -author=any -follow",
    "history -author=user1@example.com",
    "history purge -key=app/password",
    "init -datacenter=dc1",
    "init -restore=dc1.backup -secret-file=dc1.secret",
    "invite -server -uses=2",
    "invite -client -uses=100 -ttl=720h",
    "invite -datacenter=dc2",
    "invite list",
    "join -invite-file=server.invite",
    "join -wan -invite-file=dc2.invite",
    "join 10.0.1.11",
    "join -wan 10.0.2.11",
    "keyring -list",
    "kv delete -recurse app/",
    "kv export app/",
    "kv get app/limit",
    "kv get -recurse app/",
    "kv import @keys.json",
    "kv put app/limit 100",
    "kv put app/settings @settings.json",
    "kv replication allow -to=dc2 config/",
    "kv replication revoke -to=dc2 config/",
    "kv replication add -from=dc1 config/",
    "kv replication list",
    "kv replication remove config/",
    "kv restore app/",
    "kv restore -at=30m -overwrite app/",
    "kv restore -file=dc1.backup -secret-file=dc1.secret app/",
    "lock jobs/nightly ./backup.sh",
    "lock -once-per=24h -datacenter=dc1 jobs/nightly ./backup.sh",
    "login",
    "login -http-addr=https://10.0.1.11:8501 -ca-file=dc1-ca.pem",
    "login -method=kubernetes -token-sink-file=/run/app/token",
    "maint -enable -service=web -reason=upgrade",
    "maint -enable -service=web -drain=5s",
    "maint -disable -service=web",
    "members -status=failed",
    "monitor -log-level=debug",
    "operator raft list-peers -stale",
    "query list -format=json",
    "reset",
    "rtt web-1 db-1",
    "services deregister -id=web",
    "services export -name=web -consumer-peers=shop",
    "services register -name=web -port=8080 -tag=v2",
    "services register web.hcl",
    "session list -node=app-7",
    "snapshot restore backup.snap",
    "snapshot save backup.snap",
    "status",
    "status -watch",
    "status -wait=2m",
    "status -datacenter=dc2",
    "tls ca create",
    "tls ca rotate",
    "tls cert create -server -dc=dc1",
    "traffic",
    "traffic -datacenter=_all shop-web",
    "traffic set shop-web blue=90 green=10",
    "traffic set -datacenter=_all shop-web blue=0 green=100",
    "traffic remove shop-web",
    "troubleshoot ports -host=10.0.1.11",
    "validate /etc/tribune.d",
    "watch -type=key -key=app/limit ./reload.sh",
];

/// Appends its examples to the help of each command.
pub(in crate::cli) fn with_examples(tree: Command) -> Command {
    EXAMPLES.iter().fold(tree, |tree, example| add_example(tree, &example.split(' ').collect::<Vec<_>>(), example))
}

/// Adds an example to the subcommand that the first of `words` name.
fn add_example(command: Command, words: &[&str], example: &str) -> Command {
    if let Some((name, rest)) = words.split_first().filter(|(name, _)| command.find_subcommand(name).is_some()) {
        // `mut_subcommand` would move the subcommand to the end of the list.
        let add = |child: Command| if child.get_name() == *name { add_example(child, rest, example) } else { child };
        return command.mut_subcommands(add);
    }
    let earlier = command.get_after_help().map_or_else(|| "Examples:".to_owned(), ToString::to_string);
    command.after_help(format!("{earlier}\n  tribune {example}"))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;
    use crate::cli::go_flags::{self, Invocation};
    use crate::cli::{build_command_tree, help};

    #[test]
    fn every_example_is_valid_and_in_the_help_of_its_command() {
        let tree = build_command_tree();
        let read = |line: &str| go_flags::read(&tree, line.split(' ').map(OsString::from).collect());
        for example in EXAMPLES {
            let Ok(Invocation::Run(words)) = read(example) else { panic!("{example}") };
            tree.clone().try_get_matches_from(std::iter::once("tribune".into()).chain(words)).expect(example);
            let Ok(Invocation::Help(path)) = read(&format!("help {example}")) else { panic!("{example}") };
            assert!(help::text(tree.clone(), &path).contains(&format!("\n  tribune {example}\n")), "{example}");
        }
    }
}
