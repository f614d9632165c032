//! Networking between nodes: listeners with resource limits, mTLS, and the client for calling other nodes.
//!
//! An [`Acceptor`] accepts connections on a bound socket, limits them per client, closes slow and idle ones, and passes
//! their requests to a service. A client over a limit gets an HTTP error. With [`TlsCredentials`] it performs the
//! handshake first and tags requests with a [`PeerIdentity`]. A [`NodeClient`] calls one node and a [`Balancer`] one of
//! several; both distinguish a request that was not processed from one that may have been. Certificate handling is
//! confined to this crate; [`ca`] issues certificates.

mod tls;

mod caller_policy;
mod connection_limiter;
mod fair_share;
mod limits;
mod memory;
mod monitored_stream;
mod progress;

mod client_connection;
mod client_stream;
mod client_write;
mod connection_activity;
mod connection_end;
mod connection_service;
mod http_server;
mod listener;
mod long_poll;
mod metered_stream;
mod outgoing_body;
mod refusal;
mod refusal_log;
mod request_body;
mod request_counter;
mod request_id_header;
mod request_line;
mod response_charge;
mod runtime_handoff;
mod socket;
mod stranger;

mod body_collector;
mod peer_refusals;

mod call;

mod acceptor;

pub use acceptor::{Acceptor, SecuredStream, StreamHandler};
pub use body_collector::{CollectError, collect_body};
pub use call::{
    BalancedRequest, Balancer, BodyError, CONTACT_TIMEOUT, DiscoveredEndpoint, EndpointDiscovery, EndpointStatus,
    FAILURE_HEADER, NOT_FEDERATED, NodeClient, NodeClientConfig, NodeEndpoint, NodeTransport, ProxyPolicy,
    RESPONSE_BYTES_MAX, RemoteBody, RepeatableWait, RequestKind, ReverseTunnel, STOPPING_HEADER, SiblingProxies,
    TwoWayTransport, UploadRest, WAN_SILENCE_MAX, add_follower_hint, add_no_leader_hint, add_provisional_hint,
    has_follower_hint, has_no_leader_hint, has_provisional_hint, is_leaderless, mark_behind, mark_leaderless,
    remote_body, wait_for_silence,
};
pub use caller_policy::CallerPolicy;
pub use client_connection::ClientConnection;
pub use client_write::ClientWrite;
pub use connection_limiter::ConnectionLimiter;
pub use connection_service::{ClearText, ClientAddress, RequestHandler, header_bytes};
pub use fair_share::{FairShare, ShareFull, SharePermit};
pub use limits::AcceptorLimits;
pub use listener::Listener;
pub use long_poll::LongPollPredicate;
pub use memory::MemoryReservation;
pub use peer_refusals::PeerRefusals;
pub use progress::{BODY_STALL_MAX, REQUEST_TIME_MAX};
pub use request_body::{RequestBody, UPLOAD_BYTES_MIN};
pub use stranger::{SoleStream, StrangerLimiter, TokenCheck, TokenStatus};
pub use tls::agent_ca::{AgentCa, CertificateNamePolicy, KeyHolders};
pub use tls::ca;
pub use tls::ca_history::{CaHistory, CaVersion};
pub use tls::certificates::{CertificateBundle, TlsCredentials, TlsError, TlsFiles, TlsVersion};
pub use tls::datacenter_rules::{DatacenterRules, HostRole, names_host};
pub use tls::federation_trust::{authorities_from_pem, authorities_hash, authorities_to_pem};
pub use tls::host_key::HostKey;
pub use tls::host_records::HostRecords;
pub use tls::identity::{PeerIdentity, PeerRole};
pub use tls::issued_certificate::{AgentKey, ISSUED_DAYS};
pub use tls::self_check::SelfCheckError;
pub use tls::verifier::ClientAuth;

#[cfg(test)]
#[path = "../../../model/tribune-core/src/fuzzer.rs"]
mod fuzzer;
