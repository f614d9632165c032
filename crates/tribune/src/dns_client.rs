//! A minimal DNS client for querying an agent, like `dig … SRV`. It decodes only the response code, which shows whether
//! the name exists, and the ports, which identify instances in the demo.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, ensure};
use hickory_proto::op::{Edns, Message, MessageType, Query, ResponseCode};
use hickory_proto::rr::{Name, RData, RecordType};
use tokio::net::UdpSocket;
use tokio::time::timeout;

/// Maximum size of an answer, in bytes. It is the size that `dig` offers.
const RESPONSE_BYTES_MAX: u16 = 1232;

/// The answer to an SRV query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SrvPorts {
    pub(crate) code: ResponseCode,
    /// Ports of the instances, in order.
    pub(crate) ports: Vec<u16>,
}

/// Queries the SRV records of `name`.
pub(crate) async fn query_srv(server: SocketAddr, name: &str, timeout_after: Duration) -> anyhow::Result<SrvPorts> {
    let mut query = Message::query();
    query.add_query(Query::query(Name::from_ascii(name)?, RecordType::SRV));
    // Without EDNS, an agent returns only three of the instances.
    let mut edns = Edns::new();
    edns.set_max_payload(RESPONSE_BYTES_MAX);
    query.edns = Some(edns);

    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(&query.to_vec()?).await?;
    let mut bytes = [0; RESPONSE_BYTES_MAX as usize];
    let length = timeout(timeout_after, socket.recv(&mut bytes)).await.context("timed out")??;
    let (code, ports) = decode_answer(query.id, &bytes[..length])?;
    Ok(SrvPorts { code, ports })
}

fn decode_answer(id: u16, bytes: &[u8]) -> anyhow::Result<(ResponseCode, Vec<u16>)> {
    let answer = Message::from_vec(bytes)?;
    ensure!(answer.id == id && answer.message_type == MessageType::Response, "not an answer to the query");
    let ports = answer.answers.iter().filter_map(|record| match &record.data {
        RData::SRV(srv) => Some(srv.port),
        _ => None,
    });
    let mut ports: Vec<u16> = ports.collect();
    ports.sort_unstable();
    Ok((answer.response_code, ports))
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::OpCode;
    use hickory_proto::rr::Record;
    use hickory_proto::rr::rdata::SRV;

    use super::*;

    /// An answer with these ports.
    fn encode_response(code: ResponseCode, ports: &[u16]) -> Vec<u8> {
        let name = Name::from_ascii("a.b.").unwrap();
        let mut answer = Message::response(7, OpCode::Query);
        answer.metadata.response_code = code;
        for port in ports {
            let target = RData::SRV(SRV::new(1, 1, *port, name.clone()));
            answer.add_answer(Record::from_rdata(name.clone(), 9, target));
        }
        answer.to_vec().unwrap()
    }

    #[test]
    fn ports_are_read_in_order() {
        let answer = |code, ports| decode_answer(7, &encode_response(code, ports)).unwrap();
        assert_eq!(answer(ResponseCode::NoError, &[8082, 8081]), (ResponseCode::NoError, vec![8081, 8082]));
        assert_eq!(answer(ResponseCode::NXDomain, &[]), (ResponseCode::NXDomain, vec![]));
    }

    #[test]
    fn mismatched_and_truncated_dns_responses_are_errors() {
        let whole = encode_response(ResponseCode::NoError, &[8081, 8082]);
        assert!(decode_answer(8, &whole).is_err());
        let question = Message::new(7, MessageType::Query, OpCode::Query).to_vec().unwrap();
        assert!(decode_answer(7, &question).is_err(), "a query is not a valid response");
        for length in 0..whole.len() {
            assert!(decode_answer(7, &whole[..length]).is_err(), "{length}");
        }
    }
}
