//! `tribune keyring`: manages gossip encryption keys.

use std::fmt::Write;
use std::process::ExitCode;

use anyhow::bail;
use tribune_client::Client;
use tribune_client::operator::{self, KeyringChange, KeyringPool};

use super::connection::ConnectionArguments;
use super::incomplete::end_incomplete;
use super::output::{CommandResult, OutputFormat, print, replace_controls};

/// Maximum number of members that may relay a response.
const RELAY_FACTOR_MAX: u8 = 5;

/// Manages the gossip encryption keys of all members of one datacenter. Each datacenter has its own keys, so in a
/// federation, a change without -datacenter exits with 2. So does a list that lacks the keys of a member.
#[derive(Debug, clap::Args)]
pub(super) struct KeyringArguments {
    /// Lists the installed keys.
    #[arg(long)]
    list: bool,
    /// Lists the primary keys, which are used for encryption.
    #[arg(long)]
    list_primary: bool,
    /// Installs a key, so that members can decrypt with it.
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    install: String,
    /// Makes an installed key the primary key.
    #[arg(long = "use", value_name = "KEY", default_value = "", hide_default_value = true)]
    make_primary: String,
    /// Removes a key. The primary key cannot be removed.
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    remove: String,
    /// Accepted for compatibility (0 to 5). Members always respond directly.
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    relay_factor: u8,
    /// Omits the WAN entry, which repeats the keys of the datacenter for compatibility.
    #[arg(long)]
    local_only: bool,
    /// Datacenter whose keys to manage. Defaults to the agent's.
    #[arg(long, value_name = "NAME")]
    datacenter: Option<String>,
    #[command(flatten)]
    format: OutputFormat,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) fn run(arguments: &KeyringArguments) -> CommandResult {
    if arguments.relay_factor > RELAY_FACTOR_MAX {
        bail!("Error parsing relay factor: Relay factor must be in range: [0, 5]");
    }
    let changes = [
        (&arguments.install, KeyringChange::Install, "Installing new gossip encryption key"),
        (&arguments.make_primary, KeyringChange::Use, "Changing primary gossip encryption key"),
        (&arguments.remove, KeyringChange::Remove, "Removing gossip encryption key"),
    ];
    let changes: Vec<_> = changes.into_iter().filter(|(key, ..)| !key.is_empty()).collect();
    let KeyringArguments { list, list_primary, relay_factor, local_only, .. } = *arguments;
    match changes.len() + usize::from(list) + usize::from(list_primary) {
        0 => bail!("Nothing to do: specify one of -list, -list-primary, -install, -use or -remove"),
        1 => {}
        _ => bail!("Only a single action is allowed"),
    }

    let datacenter = arguments.datacenter.as_deref().filter(|name| !name.is_empty());
    if let [(key, change, action)] = changes[..] {
        if local_only {
            bail!("Error validating local-only: local-only can only be set for list requests");
        }
        arguments.format.require_text("with -list or -list-primary")?;
        print(format!("==> {action}...\n"))?;
        let send = async |client: Client| client.change_keyring(change, key, relay_factor, datacenter).await;
        let skipped = arguments.connection.send("error", send)?;
        // Without a name, the user may expect what Consul does, which is to change all datacenters.
        if datacenter.is_none() && !skipped.is_empty() {
            return end_incomplete(format_skipped(&skipped));
        }
        return Ok(ExitCode::SUCCESS);
    }

    let which = if list_primary { "installed primary" } else { "installed" };
    if !arguments.format.is_json() {
        print(format!("==> Gathering {which} encryption keys...\n"))?;
    }

    let mut query = operator::keyring(relay_factor, local_only);
    if let Some(name) = datacenter {
        query = query.datacenter(name);
    }
    let pools = arguments.connection.query("error", query)?;
    arguments.format.write(&pools, |pools| pools.iter().map(|pool| format_pool(pool, list_primary)).collect())?;
    if let Some(pool) = pools.iter().find(|pool| !pool.messages.is_empty()) {
        let members: Vec<&str> = pool.messages.keys().map(String::as_str).collect();
        return end_incomplete(format!(
            "The keys of these members are unknown: {}",
            replace_controls(&members.join(", "))
        ));
    }
    Ok(ExitCode::SUCCESS)
}

fn format_skipped(datacenters: &[String]) -> String {
    format!(
        "Each datacenter has its own keys. Not changed: {}.\n\
         To change one, repeat this command with -datacenter=NAME.\n",
        datacenters.join(", ")
    )
}

fn format_pool(pool: &KeyringPool, primary: bool) -> String {
    let name = if pool.wan { "WAN".to_owned() } else { format!("{} (LAN)", pool.datacenter) };
    let mut text = format!("\n{name}:\n");
    for (node, message) in &pool.messages {
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "  ===> {node}: {message}");
    }
    for (key, count) in if primary { &pool.primary_keys } else { &pool.keys } {
        let _ = writeln!(text, "  {key} [{count}/{}]", pool.num_nodes);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_names_the_datacenters_that_it_left_out() {
        assert!(format_skipped(&["dc2".into(), "hub".into()]).contains("Not changed: dc2, hub.\n"));
    }

    #[test]
    fn pools_are_shown_with_their_keys() {
        let pool = KeyringPool {
            datacenter: "dc1".into(),
            messages: [("n2".to_owned(), "no answer".to_owned())].into(),
            keys: [("a2V5".to_owned(), 2), ("b2xk".to_owned(), 1)].into(),
            primary_keys: [("a2V5".to_owned(), 2)].into(),
            num_nodes: 2,
            ..KeyringPool::default()
        };
        let expected = "\ndc1 (LAN):\n  ===> n2: no answer\n  a2V5 [2/2]\n  b2xk [1/2]\n";
        assert_eq!(format_pool(&pool, false), expected);
        let wan = KeyringPool { wan: true, messages: Default::default(), ..pool };
        assert_eq!(format_pool(&wan, true), "\nWAN:\n  a2V5 [2/2]\n");
    }
}
