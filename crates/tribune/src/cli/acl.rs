//! `tribune acl`: one file per subcommand. Code shared by all object kinds is in `object`.

mod agent_token;
mod auth_method;
mod binding_rule;
mod bootstrap;
mod grants;
mod lint;
mod object;
mod object_arguments;
mod object_text;
mod offboard;
mod policy;
mod role;
mod setup;
mod status;
mod template_arguments;
mod templated_policy;
mod token;
mod token_usage;
mod why;

use tribune_client::acl::TokenEntry;

use super::connection::ScopeArguments;
use super::output::CommandResult;

/// Manages ACL tokens, policies, roles and auth methods.
#[derive(Debug, clap::Subcommand)]
pub(super) enum AclCommand {
    #[command(subcommand)]
    AuthMethod(auth_method::AclAuthMethodCommand),
    #[command(subcommand)]
    BindingRule(binding_rule::AclBindingRuleCommand),
    Bootstrap(bootstrap::AclBootstrapArguments),
    Lint(lint::AclLintArguments),
    Offboard(offboard::AclOffboardArguments),
    #[command(subcommand)]
    Policy(policy::AclPolicyCommand),
    #[command(subcommand)]
    Role(role::AclRoleCommand),
    SetAgentToken(agent_token::SetAgentTokenArguments),
    Setup(setup::AclSetupArguments),
    Status(status::AclStatusArguments),
    #[command(subcommand)]
    TemplatedPolicy(templated_policy::AclTemplatedPolicyCommand),
    #[command(subcommand)]
    Token(token::AclTokenCommand),
    Why(why::AclWhyArguments),
}

pub(super) fn run(command: &AclCommand) -> CommandResult {
    match command {
        AclCommand::AuthMethod(command) => auth_method::run(command),
        AclCommand::BindingRule(command) => binding_rule::run(command),
        AclCommand::Bootstrap(arguments) => bootstrap::run(arguments),
        AclCommand::Lint(arguments) => lint::run(arguments),
        AclCommand::Offboard(arguments) => offboard::run(arguments),
        AclCommand::Policy(command) => policy::run(command),
        AclCommand::Role(command) => role::run(command),
        AclCommand::SetAgentToken(arguments) => agent_token::run(arguments),
        AclCommand::Setup(arguments) => setup::run(arguments),
        AclCommand::Status(arguments) => status::run(arguments),
        AclCommand::TemplatedPolicy(command) => templated_policy::run(command),
        AclCommand::Token(command) => token::run(command),
        AclCommand::Why(arguments) => why::run(arguments),
    }
}

/// Returns the accessor ID that starts with `start`. A full ID is returned even if its token has been deleted.
pub(super) fn find_accessor(scope: &ScopeArguments, start: &str) -> anyhow::Result<String> {
    object::determine_id::<TokenEntry>(scope, start)
}
