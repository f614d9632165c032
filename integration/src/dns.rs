//! A DNS test client that sends queries over UDP and TCP, and arbitrary raw datagrams.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use hickory_proto::op::{Edns, Message, Query};
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsOption};
use hickory_proto::rr::{Name, RecordType};

/// Timeout for a busy machine. A DNS server on loopback normally answers within milliseconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Larger than any datagram.
const DATAGRAM_BYTES_MAX: usize = 65_535;

/// A client for one DNS server.
#[derive(Debug, Clone, Copy)]
pub struct DnsProbe {
    address: SocketAddr,
}

impl DnsProbe {
    /// A probe of the server at `address`.
    pub fn new(address: SocketAddr) -> Self {
        Self { address }
    }

    /// Queries over UDP, with an EDNS payload size that allows large answers.
    pub fn query(&self, name: &str, record_type: RecordType) -> Result<Message> {
        self.query_with_edns(name, record_type, Edns::new())
    }

    /// Queries over UDP with the EDNS Client Subnet option, as a resolver does on behalf of `client`.
    pub fn query_for_client(&self, name: &str, record_type: RecordType, client: Ipv4Addr) -> Result<Message> {
        let mut edns = Edns::new();
        edns.options_mut().insert(EdnsOption::Subnet(ClientSubnet::new(client.into(), 32, 0)));
        self.query_with_edns(name, record_type, edns)
    }

    fn query_with_edns(&self, name: &str, record_type: RecordType, mut edns: Edns) -> Result<Message> {
        let mut question = question(name, record_type)?;
        edns.set_max_payload(4096);
        question.set_edns(edns);
        let answer = self.datagram(&question.to_vec()?, RESPONSE_TIMEOUT)?;
        answer_to(&question, &answer.context("no answer to a valid query")?)
    }

    /// Queries over UDP without EDNS, which limits answers to 512 bytes.
    pub fn query_without_edns(&self, name: &str, record_type: RecordType) -> Result<Message> {
        let question = question(name, record_type)?;
        let answer = self.datagram(&question.to_vec()?, RESPONSE_TIMEOUT)?;
        answer_to(&question, &answer.context("no answer to a valid query")?)
    }

    /// Queries over TCP.
    pub fn query_tcp(&self, name: &str, record_type: RecordType) -> Result<Message> {
        let question = question(name, record_type)?;
        let bytes = question.to_vec()?;
        let mut stream = TcpStream::connect(self.address)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.write_all(&u16::try_from(bytes.len())?.to_be_bytes())?;
        stream.write_all(&bytes)?;
        let mut length = [0; 2];
        stream.read_exact(&mut length)?;
        let mut answer = vec![0; usize::from(u16::from_be_bytes(length))];
        stream.read_exact(&mut answer)?;
        answer_to(&question, &answer)
    }

    /// Sends arbitrary bytes and returns the response, or `None` if none arrives within `limit`.
    pub fn datagram(&self, bytes: &[u8], limit: Duration) -> Result<Option<Vec<u8>>> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect(self.address)?;
        socket.set_read_timeout(Some(limit))?;
        socket.send(bytes)?;
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            match socket.recv(&mut buffer) {
                Ok(length) => return Ok(Some(buffer[..length].to_vec())),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                // The test process was suspended and resumed.
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

fn question(name: &str, record_type: RecordType) -> Result<Message> {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_str(name)?, record_type));
    Ok(message)
}

fn answer_to(question: &Message, bytes: &[u8]) -> Result<Message> {
    let answer = Message::from_vec(bytes).context("failed to parse the answer")?;
    if answer.metadata.id != question.metadata.id {
        bail!("answer ID does not match the query");
    }
    Ok(answer)
}
