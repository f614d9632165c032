//! A minimal client for the gRPC API of Nacos. It shares no code with the server, and can send what real clients do
//! not.

use std::collections::HashMap;
use std::net::SocketAddr;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use prost::Message;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// The port that tests serve Nacos on. Each of their agents has an address of its own.
pub const PORT: u16 = 8848;

/// One TCP connection, which is closed on drop.
pub struct NacosConnection {
    requests: SendRequest<Bytes>,
    _driver: JoinSet<Result<(), h2::Error>>,
}

/// The stream on which the server pushes messages.
pub struct NacosPushes {
    sender: SendStream<Bytes>,
    receiver: MessageReader,
}

/// A response or a push.
#[derive(Debug, Clone)]
pub struct NacosMessage {
    /// The type name, such as `InstanceResponse`.
    pub kind: String,
    /// The encoded fields.
    pub json: Bytes,
}

struct MessageReader {
    body: RecvStream,
    buffer: BytesMut,
}

#[derive(Message)]
struct WirePayload {
    #[prost(message, required, tag = "2")]
    metadata: WireMetadata,
    #[prost(message, required, tag = "3")]
    body: WireAny,
}

#[derive(Message)]
struct WireMetadata {
    #[prost(string, tag = "3")]
    kind: String,
    #[prost(map = "string, string", tag = "7")]
    headers: HashMap<String, String>,
}

#[derive(Message)]
struct WireAny {
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

impl NacosConnection {
    /// Connects to the gRPC port that belongs to an HTTP address.
    pub async fn open(http: SocketAddr) -> Result<Self> {
        Self::over(TcpStream::connect((http.ip(), http.port() + 1000)).await?).await
    }

    /// Uses an established connection to the gRPC port.
    pub async fn over(stream: TcpStream) -> Result<Self> {
        stream.set_nodelay(true)?;
        let (requests, connection) = h2::client::handshake(stream).await?;
        let mut driver = JoinSet::new();
        driver.spawn(connection);
        Ok(Self { requests, _driver: driver })
    }

    /// Opens the stream and waits until the server has acknowledged it.
    pub async fn open_stream(&self) -> Result<NacosPushes> {
        let (response, mut sender) = self.start("/BiRequestStream/requestBiStream").await?;
        sender.send_data(encode("ConnectionSetupRequest", "", &json!({"abilityTable": {}})), false)?;
        let mut pushes = NacosPushes { sender, receiver: MessageReader::new(response).await? };
        let first = pushes.next().await?;
        ensure!(first.kind == "SetupAckRequest", "the first push is a {}", first.kind);
        Ok(pushes)
    }

    /// Makes a unary call.
    pub async fn call(&self, kind: &str, token: &str, fields: &Value) -> Result<NacosMessage> {
        self.call_with_bytes(encode(kind, token, fields)).await
    }

    /// Makes a unary call with any request body. A gRPC status other than OK is an error.
    pub async fn call_with_bytes(&self, body: Bytes) -> Result<NacosMessage> {
        let (response, mut sender) = self.start("/Request/request").await?;
        sender.send_data(body, true)?;
        let mut reader = MessageReader::new(response).await?;
        let message = reader.next().await?;
        while reader.body.data().await.transpose()?.is_some() {}
        Ok(message)
    }

    async fn start(&self, path: &str) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let request = http::Request::post(format!("http://localhost{path}")).header("content-type", "application/grpc");
        Ok(self.requests.clone().ready().await?.send_request(request.body(())?, false)?)
    }
}

impl NacosPushes {
    /// Waits for a push. Fails when the stream ends, with its gRPC status in the message.
    pub async fn next(&mut self) -> Result<NacosMessage> {
        self.receiver.next().await
    }

    /// Acknowledges the push with this ID. Any ID tells the server that this client is alive.
    pub fn acknowledge(&mut self, request_id: &Value) -> Result<()> {
        let fields = json!({"success": true, "requestId": request_id});
        Ok(self.sender.send_data(encode("NotifySubscriberResponse", "", &fields), false)?)
    }
}

impl NacosMessage {
    /// Decodes the fields.
    pub fn fields(&self) -> Result<Value> {
        Ok(serde_json::from_slice(&self.json)?)
    }
}

impl MessageReader {
    async fn new(response: ResponseFuture) -> Result<Self> {
        let (head, body) = response.await?.into_parts();
        ensure!(head.status == 200 && !head.headers.contains_key("grpc-status"), "{} {:?}", head.status, head.headers);
        Ok(Self { body, buffer: BytesMut::new() })
    }

    async fn next(&mut self) -> Result<NacosMessage> {
        loop {
            if let Some(length) = self.buffer.get(1..5).map(|mut length| length.get_u32() as usize)
                && self.buffer.len() >= 5 + length
            {
                let payload = WirePayload::decode(self.buffer.split_to(5 + length).freeze().slice(5..))?;
                return Ok(NacosMessage { kind: payload.metadata.kind, json: payload.body.value });
            }
            let Some(data) = self.body.data().await.transpose()? else {
                bail!("the stream ended: {:?}", self.body.trailers().await?.context("no trailers")?);
            };
            self.body.flow_control().release_capacity(data.len())?;
            self.buffer.put(data);
        }
    }
}

/// Returns one length-prefixed gRPC message.
fn encode(kind: &str, token: &str, fields: &Value) -> Bytes {
    let metadata = WireMetadata { kind: kind.to_owned(), headers: [("accessToken".into(), token.into())].into() };
    let message = WirePayload { metadata, body: WireAny { value: fields.to_string().into() } }.encode_to_vec();
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into()
}
