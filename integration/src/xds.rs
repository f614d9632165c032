//! A minimal xDS client that follows the endpoints of one name. It shares no code with the server.

use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;

use anyhow::{Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::{RecvStream, SendStream};
use prost::Message;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// The port that tests serve xDS on. Each of their agents has an address of its own.
pub const XDS_PORT: u16 = 8504;

const ADS_URL: &str =
    "http://localhost/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";
const ASSIGNMENT: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";
/// The bytes before each gRPC message: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// An ADS stream on its own connection, which is closed on drop.
pub struct XdsSubscription {
    /// Dropping it would end the stream.
    _requests: SendStream<Bytes>,
    responses: RecvStream,
    buffer: BytesMut,
    _driver: JoinSet<Result<(), h2::Error>>,
}

#[derive(Message)]
struct WireRequest {
    #[prost(message, optional, tag = "2")]
    node: Option<WireNode>,
    #[prost(string, tag = "3")]
    resource_name: String,
    #[prost(string, tag = "4")]
    type_url: String,
}

#[derive(Message)]
struct WireNode {
    #[prost(message, required, tag = "3")]
    metadata: WireStruct,
}

#[derive(Message)]
struct WireStruct {
    #[prost(map = "string, message", tag = "1")]
    fields: HashMap<String, WireValue>,
}

#[derive(PartialEq, Message)]
struct WireValue {
    #[prost(string, tag = "3")]
    text: String,
}

#[derive(Message)]
struct WireResponse {
    #[prost(message, repeated, tag = "2")]
    resources: Vec<WireResource>,
}

/// A `google.protobuf.Any` that holds an assignment.
#[derive(Message)]
struct WireResource {
    #[prost(message, required, tag = "2")]
    assignment: WireAssignment,
}

#[derive(Message)]
struct WireAssignment {
    #[prost(message, repeated, tag = "2")]
    localities: Vec<WireLocality>,
}

#[derive(Message)]
struct WireLocality {
    #[prost(message, repeated, tag = "2")]
    hosts: Vec<WireHost>,
}

#[derive(Message)]
struct WireHost {
    #[prost(message, required, tag = "1")]
    endpoint: WireEndpoint,
}

#[derive(Message)]
struct WireEndpoint {
    #[prost(message, required, tag = "1")]
    address: WireAddress,
}

#[derive(Message)]
struct WireAddress {
    #[prost(message, required, tag = "1")]
    socket: WireSocket,
}

#[derive(Message)]
struct WireSocket {
    #[prost(uint32, tag = "3")]
    port: u32,
}

impl XdsSubscription {
    /// Subscribes to `name` at [`XDS_PORT`] of the agent with this HTTP address.
    pub async fn open(http: SocketAddr, token: &str, name: &str) -> Result<Self> {
        Self::open_as(http, token, None, name).await
    }

    /// The same with the token in the metadata of the node, where gRPC's bootstrap file has it.
    pub async fn open_with_node_token(http: SocketAddr, token: &str, name: &str) -> Result<Self> {
        let fields = HashMap::from([("token".to_owned(), WireValue { text: token.to_owned() })]);
        Self::open_as(http, "", Some(WireNode { metadata: WireStruct { fields } }), name).await
    }

    async fn open_as(http: SocketAddr, token: &str, node: Option<WireNode>, name: &str) -> Result<Self> {
        let (client, connection) = h2::client::handshake(TcpStream::connect((http.ip(), XDS_PORT)).await?).await?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        let request = http::Request::post(ADS_URL).header("content-type", "application/grpc");
        let request = request.header("x-consul-token", token).body(())?;
        let (response, mut requests) = client.ready().await?.send_request(request, false)?;

        let message =
            WireRequest { node, resource_name: name.to_owned(), type_url: ASSIGNMENT.to_owned() }.encode_to_vec();
        requests.send_data([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into(), false)?;
        let (head, responses) = response.await?.into_parts();
        ensure!(head.status == 200 && !head.headers.contains_key("grpc-status"), "{} {:?}", head.status, head.headers);
        Ok(Self { _requests: requests, responses, buffer: BytesMut::new(), _driver: driver })
    }

    /// Waits for a response and returns the ports of its endpoints. Fails with the trailers when the stream ends.
    pub async fn next_ports(&mut self) -> Result<BTreeSet<u16>> {
        let response = WireResponse::decode(self.next_message().await?)?;
        let localities = response.resources.into_iter().flat_map(|resource| resource.assignment.localities);
        let hosts = localities.flat_map(|locality| locality.hosts);
        Ok(hosts.map(|host| u16::try_from(host.endpoint.address.socket.port)).collect::<Result<_, _>>()?)
    }

    async fn next_message(&mut self) -> Result<Bytes> {
        loop {
            if let Some(length) = self.buffer.get(1..PREFIX_BYTES).map(|mut length| length.get_u32() as usize)
                && self.buffer.len() >= PREFIX_BYTES + length
            {
                return Ok(self.buffer.split_to(PREFIX_BYTES + length).freeze().slice(PREFIX_BYTES..));
            }
            let Some(data) = self.responses.data().await.transpose()? else {
                bail!("the stream ended: {:?}", self.responses.trailers().await?);
            };
            self.responses.flow_control().release_capacity(data.len())?;
            self.buffer.put(data);
        }
    }
}
