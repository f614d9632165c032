//! The target and deadline of an attack, and the clients that it runs from.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};

/// Connect timeout. A server that takes longer has no capacity for the connection.
const CONNECT_LIMIT: Duration = Duration::from_millis(250);
/// The minimum socket timeout.
const SHORTEST: Duration = Duration::from_millis(1);
/// Buffer size for reading responses that are discarded.
const READ_BYTES: usize = 64 << 10;

/// The attacked server.
#[derive(Debug, Clone, Copy)]
pub struct AttackTarget {
    /// The HTTP address.
    pub http: SocketAddr,
    /// The HTTPS address.
    pub https: SocketAddr,
    /// The DNS address, for UDP and TCP.
    pub dns: SocketAddr,
    /// The node-to-node RPC address.
    pub node: SocketAddr,
    /// When the attack ends.
    pub until: Instant,
}

impl AttackTarget {
    /// Returns the remaining time of the attack, or `None` once it is over.
    pub fn time_left(&self) -> Option<Duration> {
        let left = self.until.saturating_duration_since(Instant::now());
        (left > SHORTEST).then_some(left)
    }

    /// Opens a connection from the loopback address of client number `client`.
    pub(super) fn connect(&self, client: u8, to: SocketAddr) -> io::Result<TcpStream> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((address(client), 0)).into())?;
        socket.connect_timeout(&to.into(), CONNECT_LIMIT)?;
        let stream = TcpStream::from(socket);
        // The server must not be able to stall the attack past its deadline.
        let left = self.time_left().unwrap_or(SHORTEST);
        stream.set_read_timeout(Some(left))?;
        stream.set_write_timeout(Some(left))?;
        Ok(stream)
    }

    /// Sends one request and discards the response.
    pub(super) fn send_request(&self, client: u8, method: &str, path: &str, body: &[u8]) -> io::Result<()> {
        let mut stream = self.connect(client, self.http)?;
        let length = body.len();
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n"
        );
        stream.write_all(head.as_bytes())?;
        stream.write_all(body)?;
        let mut buffer = vec![0; READ_BYTES];
        while self.time_left().is_some() && stream.read(&mut buffer)? > 0 {}
        Ok(())
    }

    /// Calls `act` in a loop from several clients at once, continuing after failures. Returns the number of attempts.
    pub(super) fn run_clients(&self, clients: u8, act: impl Fn(u8, u64) -> io::Result<()> + Sync) -> u64 {
        let tries = AtomicU64::new(0);
        thread::scope(|scope| {
            for client in 0..clients {
                let act = &act;
                let tries = &tries;
                scope.spawn(move || {
                    while self.time_left().is_some() {
                        // Each attempt gets a unique number.
                        let refused = act(client, tries.fetch_add(1, Ordering::Relaxed)).is_err();
                        if refused {
                            thread::sleep(SHORTEST);
                        }
                    }
                });
            }
        });
        tries.into_inner()
    }

    /// Calls `act` at a fixed rate, at most `max` times. Returns the number of attempts.
    pub(super) fn repeat_at_rate(&self, per_second: u32, max: u64, mut act: impl FnMut(u64)) -> u64 {
        let started = Instant::now();
        let mut tries = 0;
        while self.time_left().is_some() {
            let due = (started.elapsed().as_secs_f64() * f64::from(per_second)) as u64;
            while tries < due.min(max) && self.time_left().is_some() {
                act(tries);
                tries += 1;
            }
            thread::sleep(SHORTEST);
        }
        tries
    }
}

/// Returns an attacker's address. Well-behaved clients use 127.0.0.1.
pub(super) fn address(client: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, 1, client.saturating_add(1))
}
