//! `tribune operator raft recover`: recovers a datacenter after permanent loss of quorum. Operates on a stopped
//! server's data directory, and prints instructions if no servers are specified.

use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail};
use tribune_agent::data_dir::{DataDir, RAFT_DIR};
use tribune_core::NodeName;
use tribune_raft::{RecordedServer, ServerInfo};

use crate::cli::output::{CommandResult, succeed_with};

/// Time after which a server that does not accept a connection counts as lost. It allows for one retransmission.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Rebuilds a datacenter from its surviving servers after permanent loss of quorum. Stop the survivors, run this on
/// each with the same server list, and restart them.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RaftRecoverArguments {
    /// The data directory of this server, which must be stopped.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// A surviving server, as ID=IP:PORT. Can be repeated. If omitted, prints instructions and changes nothing.
    #[arg(long = "server", value_name = "ID=IP:PORT")]
    servers: Vec<String>,
    /// If the log's journal is damaged, keep the writes before the damage and discard the rest. Use this only if no
    /// other server has the data.
    #[arg(long)]
    salvage_journal: bool,
    /// Recovers even if a majority of the servers seems to be running, or if this server does not know a listed ID.
    #[arg(long)]
    force: bool,
}

pub(in crate::cli) fn run(arguments: &RaftRecoverArguments) -> CommandResult {
    let (data_dir, datacenter) = DataDir::open_existing(&arguments.data_dir)?;
    let own = data_dir.node_id();
    if arguments.servers.is_empty() {
        return succeed_with(format!(
            "This is server {own} of datacenter {datacenter}. Nothing was changed.\n\n\
             If more than half of the servers are permanently lost, stop the survivors and run this on each of them,\n\
             with the same list of all survivors:\n\n  \
             tribune operator raft recover -data-dir={} -server={own}=IP:8300 [-server=ID=IP:8300 …]\n\n\
             Each server's ID is in the node-id file of its data directory. Servers that are not listed will be\n\
             rejected afterward. Back up the data directories first.\n",
            arguments.data_dir.display()
        ));
    }

    let servers = arguments.servers.iter().map(|text| parse_server(text)).collect::<anyhow::Result<Vec<_>>>()?;
    let dir = data_dir.create_subdir(RAFT_DIR)?;
    // The recovery itself reports, or salvages, a log that cannot be read.
    if !arguments.force
        && let Ok(recorded) = tribune_raft::recorded_servers(&dir, own)
    {
        check_survivors(&recorded, &servers)?;
    }
    let done = tribune_raft::recover_membership(&dir, &datacenter, own, &servers, arguments.salvage_journal)?;
    succeed_with(format!(
        "Recovered: kept the log up to entry {}. Datacenter {datacenter} now has {} server(s).\n\
         The details are in {}. Start the servers once you have run this on all of them.\n\
         A lost server needs an empty data directory before it can rejoin. Once this cluster works, and unless you\n\
         need the newer writes that it may have, run `sudo tribune reset -force` there, with its -config-dir unless\n\
         that is the default.\n",
        done.last,
        servers.len(),
        done.note.display()
    ))
}

/// Refuses a list that would split a working cluster in two, or wait for a server that does not exist.
fn check_survivors(recorded: &[RecordedServer], survivors: &[ServerInfo]) -> anyhow::Result<()> {
    let known: Vec<&str> = recorded.iter().map(|it| it.server.id.as_str()).collect();
    if let Some(unknown) = survivors.iter().find(|it| !known.is_empty() && !known.contains(&it.id.as_str())) {
        bail!(
            "{} is not one of the known servers ({}). Nothing was changed. Correct the ID, or use -force.",
            unknown.id,
            known.join(", ")
        );
    }

    let voters = || recorded.iter().filter(|it| it.is_voter).map(|it| it.server.address);
    let running = voters().filter(|address| TcpStream::connect_timeout(address, PROBE_TIMEOUT).is_ok());
    let running: Vec<String> = running.map(|address| address.to_string()).collect();
    if running.len() > voters().count() / 2 {
        bail!(
            "A majority of the servers is still running ({}), so a recovery would create a second cluster. Nothing was \
             changed. Stop them first, or use -force if these addresses now belong to something else.",
            running.join(", ")
        );
    }
    Ok(())
}

fn parse_server(text: &str) -> anyhow::Result<ServerInfo> {
    let Some((id, address)) = text.split_once('=') else {
        bail!("-server must be ID=IP:PORT, such as 6d4a2f3c-0b1e-4c5d-8f7a-9e0b1c2d3e4f=10.0.0.1:8300, not {text:?}");
    };
    let id = uuid::Uuid::parse_str(id).with_context(|| format!("{id:?} is not a valid server ID"))?;
    let id = id.to_string();
    let address: SocketAddr =
        address.parse().with_context(|| format!("{address:?} is not a valid address: expected IP:PORT"))?;
    // A placeholder until the name arrives through gossip.
    let name = NodeName::new(id.as_str())?;
    Ok(ServerInfo { id, name, address })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_given_by_id_and_address() {
        let id = "6d4a2f3c-0b1e-4c5d-8f7a-9e0b1c2d3e4f";
        let read = parse_server(&format!("{}=10.0.0.1:8300", id.to_uppercase())).unwrap();
        assert_eq!((read.id.as_str(), read.address.port()), (id, 8300));
        for wrong in [id.to_owned(), "x=10.0.0.1:8300".to_owned(), format!("{id}=10.0.0.1")] {
            assert!(parse_server(&wrong).is_err(), "{wrong}");
        }
    }
}
