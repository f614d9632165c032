//! The steps of reconcile transcripts, all for the node `n`.
//!
//! `mine [meta=x] [service=s[:tag][:override]]… [check=c:status:output[:service][:held]]…` sets the agent's local
//! state; `remote` with the same arguments writes to the catalog; `diff` prints the plan, and `sync` applies it.

use tribune_core::reconcile::{DesiredCheck, DesiredNode, ReconcilePlan, reconcile_node};
use tribune_core::{
    AgentCommand, AgentDeregistrationTarget, Authority, Check, CheckId, Command, HealthStatus, Index, InstanceId, Node,
    NodeName, Registration, ServiceInstance, ServiceName, State,
};

use crate::transcripts::transcript::Script;

#[derive(Default)]
pub(crate) struct ReconcileScript {
    state: State,
    next: u64,
    node: Option<Node>,
    services: Vec<ServiceInstance>,
    checks: Vec<DesiredCheck>,
}

impl Script for ReconcileScript {
    fn step(&mut self, words: &str) -> String {
        let (verb, rest) = words.split_once(' ').unwrap_or((words, ""));
        match verb {
            "mine" => {
                self.node = Some(node(rest));
                self.services = values(rest, "service=").map(service).collect();
                self.checks = values(rest, "check=").map(check).collect();
                "noted".into()
            }
            "remote" => {
                for service in values(rest, "service=").map(service) {
                    self.apply(&put(node(rest), Some(service), Vec::new()));
                }
                let checks = values(rest, "check=").map(|words| check(words).check).collect();
                self.apply(&put(node(rest), None, checks));
                "noted".into()
            }
            "diff" => describe(&self.plan()),
            "sync" => {
                let plan = self.plan();
                for instance in plan.retagged {
                    self.services.iter_mut().filter(|desired| desired.id == instance.id).for_each(|desired| {
                        *desired = instance.clone();
                    });
                }
                plan.commands.into_iter().for_each(|command| self.apply(&command.into()));
                format!("then {}", describe(&self.plan()))
            }
            other => panic!("no such step: {other}"),
        }
    }
}

impl ReconcileScript {
    fn plan(&self) -> ReconcilePlan {
        let desired = DesiredNode {
            node: self.node.as_ref().expect("a node"),
            services: self.services.iter().collect(),
            checks: self.checks.clone(),
        };
        reconcile_node(&desired, self.state.view(&Authority::unrestricted()))
    }

    fn apply(&mut self, command: &Command) {
        self.next += 1;
        self.state.apply(Index(self.next), command);
    }
}

fn describe(plan: &ReconcilePlan) -> String {
    let mut lines: Vec<String> = plan.commands.iter().map(describe_command).collect();
    lines.extend(plan.retagged.iter().map(|instance| format!("adopt {} [{}]", instance.id, instance.tags.join(","))));
    if lines.is_empty() { "nothing".into() } else { lines.join("\n") }
}

fn describe_command(command: &AgentCommand) -> String {
    match command {
        AgentCommand::Register(put) => {
            let checks = put.checks.iter().map(|check| format!(" {} {} ({})", check.id, check.status, check.output));
            let service = put.service.as_ref().map(|service| format!(" {} [{}]", service.id, service.tags.join(",")));
            let node = if put.skip_node_update { "" } else { " the node" };
            format!("put{node}{}{}", service.unwrap_or_default(), checks.collect::<String>())
        }
        AgentCommand::Deregister { target: AgentDeregistrationTarget::Instance(id), .. } => {
            format!("remove service {id}")
        }
        AgentCommand::Deregister { target: AgentDeregistrationTarget::Check(id), .. } => {
            format!("remove check {id}")
        }
        AgentCommand::PutCoordinates(placed) => format!("{placed:?}"),
        AgentCommand::Leave(node) => format!("leave {node}"),
    }
}

fn values<'a>(words: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    words.split(' ').filter_map(move |word| word.strip_prefix(key))
}

fn node(words: &str) -> Node {
    Node {
        meta: values(words, "meta=").map(|value| ("meta".into(), value.into())).collect(),
        ..Node::new(NodeName::new("n").expect("a name"), "10.0.0.1")
    }
}

fn service(words: &str) -> ServiceInstance {
    let mut parts = words.split(':');
    let name = parts.next().expect("a name");
    let tags = parts.next().filter(|tag| !tag.is_empty());
    ServiceInstance {
        tags: tags.map(Into::into).into_iter().collect(),
        port: 80,
        enable_tag_override: parts.next() == Some("override"),
        ..ServiceInstance::new(InstanceId::new(name).expect("an id"), ServiceName::new(name).expect("a name"))
    }
}

fn check(words: &str) -> DesiredCheck {
    let parts: Vec<_> = words.split(':').collect();
    let owner = parts.get(3).filter(|owner| !owner.is_empty());
    let check = Check {
        output: parts[2].into(),
        service_id: owner.map(|owner| InstanceId::new(*owner).expect("an id")),
        ..Check::new(
            CheckId::new(parts[0]).expect("an id"),
            parts[0],
            if parts[1] == "passing" { HealthStatus::Passing } else { HealthStatus::Critical },
        )
    };
    DesiredCheck { check, send_output: parts.get(4) != Some(&"held") }
}

fn put(node: Node, service: Option<ServiceInstance>, checks: Vec<Check>) -> Command {
    Command::from(Registration { service, checks, ..Registration::new(node) })
}
