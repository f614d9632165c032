//! The one protobuf message of the protocol: JSON with a type name and headers.

use std::collections::HashMap;

use bytes::Bytes;
use serde::Serialize;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

/// Initial size of a stream's two buffers. Every idle client holds them, and tonic's default is 8 KiB each.
const BUFFER_BYTES: usize = 512;
/// Size above which tonic sends what it has encoded, instead of adding further pushes.
const BATCH_BYTES: usize = 32 * 1024;

#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub(super) struct Payload {
    #[prost(message, required, tag = "2")]
    pub(super) metadata: PayloadMetadata,
    #[prost(message, required, tag = "3")]
    pub(super) body: PayloadBody,
}

#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub(super) struct PayloadMetadata {
    #[prost(string, tag = "3")]
    pub(super) type_name: String,
    /// May contain the token, so these types do not implement `Debug`.
    #[prost(map = "string, string", tag = "7")]
    headers: HashMap<String, String>,
}

/// A `google.protobuf.Any` without its type URL, which clients leave empty.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub(super) struct PayloadBody {
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) json: Bytes,
}

/// prost's codec with small buffers.
pub(super) struct PayloadCodec;

impl Payload {
    pub(super) fn new(type_name: &str, value: &impl Serialize) -> Self {
        // Serialization fails only for map keys that are not strings.
        let json = serde_json::to_vec(value).unwrap_or_default().into();
        Self {
            metadata: PayloadMetadata { type_name: type_name.to_owned(), headers: HashMap::new() },
            body: PayloadBody { json },
        }
    }

    /// Returns the `accessToken` header, or an empty string.
    pub(super) fn token(&self) -> &str {
        let mut headers = self.metadata.headers.iter();
        headers.find(|(key, _)| key.eq_ignore_ascii_case("accessToken")).map_or("", |(_, token)| token.as_str())
    }

    /// Returns the token, and frees all headers.
    pub(super) fn take_token(&mut self) -> String {
        let token = self.token().to_owned();
        self.metadata.headers = HashMap::new();
        token
    }
}

impl Codec for PayloadCodec {
    type Encode = Payload;
    type Decode = Payload;
    type Encoder = ProstEncoder<Payload>;
    type Decoder = ProstDecoder<Payload>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<Payload, Payload>::raw_encoder(BufferSettings::new(BUFFER_BYTES, BATCH_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<Payload, Payload>::raw_decoder(BufferSettings::new(BUFFER_BYTES, BATCH_BYTES))
    }
}
