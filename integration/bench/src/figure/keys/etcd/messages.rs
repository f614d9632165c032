//! The fields of etcd's v3 messages that the benchmark uses. Its keys and values are text, so bytes are strings here.

use prost::Message;

/// A message without fields, or one whose fields do not matter.
#[derive(Message)]
pub(super) struct Empty {}

#[derive(Message)]
pub(super) struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    pub(super) member_id: u64,
}

#[derive(Message)]
pub(super) struct StatusResponse {
    #[prost(message, required, tag = "1")]
    pub(super) header: ResponseHeader,
    #[prost(uint64, tag = "4")]
    pub(super) leader: u64,
}

#[derive(Message)]
pub(super) struct KeyValue {
    #[prost(string, tag = "5")]
    pub(super) value: String,
}

#[derive(Message)]
pub(super) struct PutRequest {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) value: String,
}

#[derive(Message)]
pub(super) struct RangeRequest {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(bool, tag = "7")]
    pub(super) serializable: bool,
}

#[derive(Message)]
pub(super) struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    pub(super) entries: Vec<KeyValue>,
}

#[derive(Message)]
pub(super) struct LeaseGrantRequest {
    #[prost(int64, tag = "1")]
    pub(super) seconds: i64,
}

#[derive(Message)]
pub(super) struct LeaseGrantResponse {
    #[prost(int64, tag = "2")]
    pub(super) id: i64,
}

#[derive(Message)]
pub(super) struct LockRequest {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(int64, tag = "2")]
    pub(super) lease: i64,
}

#[derive(Message)]
pub(super) struct LockResponse {
    #[prost(string, tag = "2")]
    pub(super) key: String,
}

#[derive(Message)]
pub(super) struct UnlockRequest {
    #[prost(string, tag = "1")]
    pub(super) key: String,
}

#[derive(Message)]
pub(super) struct WatchRequest {
    #[prost(message, required, tag = "1")]
    pub(super) create: WatchCreateRequest,
}

#[derive(Message)]
pub(super) struct WatchCreateRequest {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) range_end: String,
}

#[derive(Message)]
pub(super) struct WatchResponse {
    #[prost(bool, tag = "3")]
    pub(super) created: bool,
    #[prost(bool, tag = "4")]
    pub(super) canceled: bool,
    #[prost(message, repeated, tag = "11")]
    pub(super) events: Vec<WatchEvent>,
}

#[derive(Message)]
pub(super) struct WatchEvent {
    #[prost(message, required, tag = "2")]
    pub(super) entry: KeyValue,
}
