//! Simulated machines: network namespaces on a bridge, with packet filters that inject partitions and packet loss
//! between them. Requires root, iproute2 and nftables.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::Ipv4Addr;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, bail};

use crate::host::Host;

/// Networks are 10.192.0.0/24 to 10.255.255.0/24.
const NETWORKS: u32 = 64 * 256;
/// The range that contains them.
pub(crate) const ALL_NETWORKS: &str = "10.192.0.0/10";
/// Number of network numbers to try before concluding that the failure is not a collision.
const ATTEMPTS: u32 = 16;
/// The last address byte of the real host in each network.
const OWN: u8 = 254;
/// The loss percentage that drops every packet.
const ALL: u8 = 100;

/// A network of machines that is torn down on drop. Stop the processes on it first.
pub struct Network {
    number: u32,
    hosts: Vec<Host>,
    /// Packet loss in percent.
    losses: Mutex<BTreeMap<PacketFlow, u8>>,
}

/// The packets from one machine to another, or only to one of its TCP ports.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PacketFlow {
    from: usize,
    to: usize,
    port: Option<u16>,
}

impl Network {
    /// Creates a network of `count` machines.
    pub fn create(count: usize) -> Result<Self> {
        Self::try_create(count).context("failed to create network namespaces: run as root, with iproute2 and nftables")
    }

    fn try_create(count: usize) -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let mut refused = None;
        for _ in 0..ATTEMPTS {
            let next = NEXT.fetch_add(1, Ordering::Relaxed);
            let number = std::process::id().wrapping_mul(31).wrapping_add(next) % NETWORKS;
            let bridge = bridge(number);
            match run("ip", &["link", "add", &bridge, "type", "bridge"], "") {
                Ok(()) => return Self { number, hosts: Vec::new(), losses: Mutex::default() }.filled(count),
                Err(error) => refused = Some(error),
            }
        }
        Err(refused.context("no network number was tried")?)
    }

    /// Adds the machines. On failure, everything created so far is torn down.
    fn filled(mut self, count: usize) -> Result<Self> {
        let bridge = bridge(self.number);
        let own = address(self.number, OWN);
        run("ip", &["-batch", "-"], &format!("addr add {own}/24 dev {bridge}\nlink set {bridge} up\n"))?;
        for at in 0..count {
            let name = namespace(self.number, at);
            let last = u8::try_from(at + 1)?;
            let near = self.bridge_port(at);
            let address = address(self.number, last);
            run("ip", &["netns", "add", &name], "")?;

            let wrapper = ["ip", "netns", "exec", &name].map(str::to_owned).to_vec();
            self.hosts.push(Host { address, wrapper });
            let outside = format!(
                "link add {near} type veth peer name eth0 netns {name}\n\
                 link set {near} master {bridge} up\n"
            );
            run("ip", &["-batch", "-"], &outside)?;

            let inside = format!("addr add {address}/24 dev eth0\nlink set eth0 up\nlink set lo up\n");
            run("ip", &["-n", &name, "-batch", "-"], &inside)?;
            let filter = "add table inet cut\n\
                 add chain inet cut input { type filter hook input priority 0; }\n";
            run("ip", &["netns", "exec", &name, "nft", "-f", "-"], filter)?;
        }
        Ok(self)
    }

    /// The machines.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Returns the name of the interface that connects a machine to the bridge.
    pub fn bridge_port(&self, host: usize) -> String {
        format!("tv{}x{host}", self.number)
    }

    /// Drops all packets from `from` to `to`, leaving the reverse direction unchanged.
    pub fn cut_one_way(&self, from: usize, to: usize) -> Result<()> {
        self.lose(from, to, ALL)
    }

    /// Drops all packets between two machines.
    pub fn cut(&self, one: usize, other: usize) -> Result<()> {
        self.cut_one_way(one, other)?;
        self.cut_one_way(other, one)
    }

    /// Partitions every machine in `one` from every machine in `other`.
    pub fn part(&self, one: &[usize], other: &[usize]) -> Result<()> {
        one.iter().try_for_each(|a| other.iter().try_for_each(|b| self.cut(*a, *b)))
    }

    /// Drops `percent` of the packets from one machine to another.
    pub fn lose(&self, from: usize, to: usize, percent: u8) -> Result<()> {
        self.set_loss(PacketFlow { from, to, port: None }, percent)
    }

    /// Drops all packets from `from` to one TCP port of `to`.
    pub fn cut_port(&self, from: usize, to: usize, port: u16) -> Result<()> {
        self.set_loss(PacketFlow { from, to, port: Some(port) }, ALL)
    }

    fn set_loss(&self, flow: PacketFlow, percent: u8) -> Result<()> {
        let mut losses = self.losses.lock().map_err(|_| anyhow::anyhow!("a test thread panicked"))?;
        losses.insert(flow, percent);
        self.apply(flow.to, &losses)
    }

    /// Removes all partitions and packet loss.
    pub fn heal(&self) -> Result<()> {
        let mut losses = self.losses.lock().map_err(|_| anyhow::anyhow!("a test thread panicked"))?;
        losses.clear();
        (0..self.hosts.len()).try_for_each(|host| self.apply(host, &losses))
    }

    /// Atomically replaces the filter of one machine.
    fn apply(&self, to: usize, losses: &BTreeMap<PacketFlow, u8>) -> Result<()> {
        let mut filter = "flush chain inet cut input\n".to_owned();
        for (flow, percent) in losses.iter().filter(|(flow, _)| flow.to == to) {
            let source = self.hosts[flow.from].address;
            let port = flow.port.map(|port| format!("tcp dport {port} ")).unwrap_or_default();
            let share = if *percent >= ALL { String::new() } else { format!("numgen random mod 100 < {percent} ") };
            filter.push_str(&format!("add rule inet cut input ip saddr {source} {port}{share}drop\n"));
        }
        run("ip", &["netns", "exec", &namespace(self.number, to), "nft", "-f", "-"], &filter)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // `drop` cannot report errors, and any leftovers disappear with the machine.
        for at in 0..self.hosts.len() {
            let _ = run("ip", &["netns", "del", &namespace(self.number, at)], "");
        }
        let _ = run("ip", &["link", "del", &bridge(self.number)], "");
    }
}

fn bridge(number: u32) -> String {
    format!("tb{number}")
}

fn namespace(number: u32, host: usize) -> String {
    format!("tribune-{number}-{host}")
}

fn address(number: u32, last: u8) -> Ipv4Addr {
    Ipv4Addr::from(0x0ac0_0000 + number * 256 + u32::from(last))
}

/// Runs a command with `input` on its stdin.
fn run(program: &str, arguments: &[&str], input: &str) -> Result<()> {
    let child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = child.with_context(|| format!("failed to run {program}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes())?;
    }

    let output = child.wait_with_output()?;
    if !output.status.success() {
        bail!("`{program} {}`: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a connection from one machine is refused by another, on which nothing listens: both ways pass.
    fn reaches(network: &Network, from: usize, to: usize) -> bool {
        let connect = format!("echo > /dev/tcp/{}/9", network.hosts()[to].address);
        let wrapper = &network.hosts()[from].wrapper;
        let output = Command::new(&wrapper[0])
            .args(&wrapper[1..])
            .args(["timeout", "2", "bash", "-c", &connect])
            .output()
            .unwrap();
        String::from_utf8_lossy(&output.stderr).contains("refused")
    }

    #[test]
    #[ignore = "needs root; run .ci/run"]
    fn machines_reach_each_other_except_where_they_are_cut() {
        let network = Network::create(3).unwrap();
        assert!(reaches(&network, 0, 1) && reaches(&network, 2, 0));
        network.cut_one_way(0, 1).unwrap();
        assert!(!reaches(&network, 0, 1) && reaches(&network, 0, 2));
        network.heal().unwrap();
        network.part(&[0], &[1, 2]).unwrap();
        assert!(!reaches(&network, 0, 1) && !reaches(&network, 2, 0) && reaches(&network, 1, 2));
        network.heal().unwrap();
        network.lose(0, 1, 30).unwrap();
        // Each attempt fails with a probability of at most 0.3, so all 20 fail less than once in 10^10 runs.
        assert!((0..20).any(|_| reaches(&network, 1, 0)), "30% packet loss blocked every connection attempt");
    }

    #[test]
    #[ignore = "needs root; run .ci/run"]
    fn networks_have_distinct_addresses() {
        let one = Network::create(1).unwrap();
        let other = Network::create(1).unwrap();
        assert_ne!(one.hosts()[0].address, other.hosts()[0].address);
    }
}
