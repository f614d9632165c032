//! Small real HTTP servers that can be killed and restarted on the same port.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Result;

/// Read timeout after which a silent client is dropped.
const CLIENT_LIMIT: Duration = Duration::from_secs(2);

/// A server that responds to every request with its own name, and serves `/metrics` in Prometheus format.
pub struct Backend {
    name: String,
    address: SocketAddr,
    running: Option<Running>,
}

struct Running {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Backend {
    /// Starts a server on a loopback address and an ephemeral port.
    pub fn start(name: &str, host: Ipv4Addr) -> Result<Self> {
        let listener = TcpListener::bind((host, 0))?;
        let address = listener.local_addr()?;
        let running = Some(Running::on(listener, name.to_owned()));
        Ok(Self { name: name.to_owned(), address, running })
    }

    /// Returns the name that it responds with.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns its listen address, even after it was killed.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes the listening socket: connections are refused from now on.
    pub fn kill(&mut self) {
        if let Some(running) = self.running.take() {
            running.stop.store(true, Ordering::Relaxed);
            // Connect to wake the thread from `accept`. If that fails, the thread has already exited.
            let _ = TcpStream::connect(self.address);
            let _ = running.thread.join();
        }
    }

    /// Listens again on the same port.
    pub fn revive(&mut self) -> Result<()> {
        self.kill();
        self.running = Some(Running::on(TcpListener::bind(self.address)?, self.name.clone()));
        Ok(())
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Running {
    fn on(listener: TcpListener, name: String) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            for stream in listener.incoming() {
                if stopped.load(Ordering::Relaxed) {
                    return;
                }
                if let Ok(stream) = stream {
                    // Ignore clients that disconnect.
                    let _ = respond(stream, &name);
                }
            }
        });
        Self { stop, thread }
    }
}

fn respond(mut stream: TcpStream, name: &str) -> Result<()> {
    stream.set_read_timeout(Some(CLIENT_LIMIT))?;
    let mut request = [0; 4096];
    let length = stream.read(&mut request)?;
    let metrics = request[..length].starts_with(b"GET /metrics");
    let body = if metrics { "backend_up 1\n".to_owned() } else { name.to_owned() };
    let length = body.len();
    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\nConnection: close";
    stream.write_all(format!("{head}\r\nContent-Length: {length}\r\n\r\n{body}").as_bytes())?;
    Ok(())
}
