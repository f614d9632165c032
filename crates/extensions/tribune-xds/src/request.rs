//! The fields of a `DiscoveryRequest` that the server reads. The full message has repeated fields whose empty elements
//! take hundreds of bytes each, so decoding it would let a small request allocate much memory.

use std::collections::HashMap;

use prost::Message;

/// `envoy.service.discovery.v3.DiscoveryRequest`
#[derive(Message)]
pub(crate) struct AdsRequest {
    #[prost(message, tag = "2")]
    pub(crate) node: Option<AdsNode>,
    #[prost(string, repeated, tag = "3")]
    pub(crate) resource_names: Vec<String>,
    #[prost(string, tag = "4")]
    pub(crate) type_url: String,
    #[prost(string, tag = "5")]
    pub(crate) response_nonce: String,
    #[prost(message, tag = "6")]
    pub(crate) error_detail: Option<AdsRejection>,
}

/// `envoy.config.core.v3.Node`
#[derive(Message)]
pub(crate) struct AdsNode {
    #[prost(message, tag = "3")]
    metadata: Option<AdsMetadata>,
    #[prost(message, tag = "4")]
    locality: Option<AdsLocality>,
}

/// `google.protobuf.Struct`
#[derive(Message)]
struct AdsMetadata {
    #[prost(map = "string, message", tag = "1")]
    fields: HashMap<String, AdsMetadataValue>,
}

/// `google.protobuf.Value`
#[derive(PartialEq, Message)]
struct AdsMetadataValue {
    #[prost(string, tag = "3")]
    string_value: String,
}

/// `envoy.config.core.v3.Locality`
#[derive(Message)]
struct AdsLocality {
    #[prost(string, tag = "2")]
    zone: String,
}

/// `google.rpc.Status`
#[derive(Message)]
pub(crate) struct AdsRejection {
    #[prost(string, tag = "2")]
    pub(crate) message: String,
}

impl AdsNode {
    /// Returns a metadata value, if it is a non-empty string.
    pub(crate) fn metadata(&self, key: &str) -> Option<&str> {
        Some(self.metadata.as_ref()?.fields.get(key)?.string_value.as_str()).filter(|text| !text.is_empty())
    }

    pub(crate) fn zone(&self) -> Option<&str> {
        Some(self.locality.as_ref()?.zone.as_str()).filter(|zone| !zone.is_empty())
    }
}
