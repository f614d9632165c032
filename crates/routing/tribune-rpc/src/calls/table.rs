//! The table of all calls between nodes except Raft's: who may make each, how large it may be, and whether it may be
//! repeated. The RPC port and the WAN port check it before they read a body.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tribune_core::federation::DatacenterTrust::{self, NotAdded, Restricted, Trusted};
use tribune_net::RequestKind;

use self::NodeCaller::{Agent, Datacenter, OwnGateway, Server, Stranger, Uncertified};
use super::{REPORTED_CLIENTS_MAX, WAIT_MAX};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

const SERVERS: &[NodeCaller] = &[Server];
const NODES: &[NodeCaller] = &[Agent, Server];
const NODES_AND_UNCERTIFIED: &[NodeCaller] = &[Uncertified, Agent, Server];
const NODES_AND_DATACENTERS: &[NodeCaller] =
    &[Agent, Server, Datacenter(Restricted), Datacenter(NotAdded), Datacenter(Trusted)];
const DATACENTERS: &[NodeCaller] = &[Datacenter(Restricted), Datacenter(NotAdded), Datacenter(Trusted)];
/// The WAN port serves these calls in front of the gateway, which refuses them. Their handler requires a recorded CA.
const INVITED_DATACENTERS: &[NodeCaller] = &[];
const WAN_PEERS: &[NodeCaller] =
    &[OwnGateway, Stranger, Datacenter(Restricted), Datacenter(NotAdded), Datacenter(Trusted)];

/// Who makes a call, as established by its certificate and the port that it calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeCaller {
    /// A peer without a certificate, on an RPC port that requires one.
    Uncertified,
    /// A client agent of this datacenter, on the RPC port.
    Agent,
    /// A server of this datacenter, on the RPC port.
    Server,
    /// A server of this datacenter, on the WAN port.
    OwnGateway,
    /// A server of a datacenter that is not a member of the federation.
    Stranger,
    /// A server of another member. A relayed call has the lower trust of its origin and its relay.
    Datacenter(DatacenterTrust),
}

/// Whether a call may be interrupted and repeated. See [`RequestKind`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryClass {
    /// It may be repeated at any time.
    Read,
    /// It may block, and may be repeated on another server.
    Wait,
    /// It may block, and its caller must learn that it was interrupted.
    Watch,
    /// It has an effect, so it is never reported as not sent once it has started. It must not be a long poll, because
    /// a stopping server waits for it.
    Write,
}

/// One row of the table.
#[derive(Debug, Clone, Copy)]
pub struct CallSpec {
    /// The request path.
    pub path: &'static str,
    /// Who may make the call. Its handler may also require a token, a gossip key or an admission.
    pub callers: &'static [NodeCaller],
    /// Whether it may be repeated.
    pub retry: RetryClass,
    /// Maximum size of the request body.
    pub request_bytes_max: usize,
    /// Whether a server passes it on to another datacenter, for a client agent or as a relay.
    pub is_relayed: bool,
    /// Whether it maintains the federation, and so has a budget on the WAN port that clients cannot exhaust.
    pub is_internal: bool,
}

/// The body of a call, which determines its row and the type of its response.
pub trait CallRequest: Serialize + DeserializeOwned {
    /// The call that carries this request.
    const CALL: NodeCall;
    /// The body of the response.
    type Reply: Serialize + DeserializeOwned;

    /// Returns how long the server may hold this request, or `None` if it responds at once.
    fn wait(&self) -> Option<Duration> {
        None
    }
}

macro_rules! node_calls {
    ($($(#[$doc:meta])+ $name:ident: $path:literal, $callers:expr, $retry:ident, $bytes:expr $(, $flag:ident)*;)+) => {
        /// A call between nodes.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum NodeCall {
            $($(#[$doc])+ $name,)+
        }

        impl NodeCall {
            /// All calls.
            pub const ALL: [Self; [$($path),+].len()] = [$(Self::$name),+];

            /// Returns the call's row of the table.
            pub const fn spec(self) -> CallSpec {
                match self {
                    $(Self::$name => CallSpec::new($path, $callers, RetryClass::$retry, $bytes)$(.$flag())*,)+
                }
            }

            /// Returns the call that has exactly this path.
            pub fn from_path(path: &str) -> Option<Self> {
                match path {
                    $($path => Some(Self::$name),)+
                    _ => None,
                }
            }
        }
    };
}

node_calls! {
    /// Issues the certificate that a client agent presents to servers, for a public key.
    Certificate: "/rpc/certificate", NODES_AND_UNCERTIFIED, Read, 32 * KIB;
    /// Issues the certificate for a client agent's HTTPS port.
    HttpsCertificate: "/rpc/https-certificate", NODES_AND_UNCERTIFIED, Read, 32 * KIB;
    /// Checks whether a token has `agent:write` on a node, so that an agent without a certificate can be given one.
    AgentAccess: "/rpc/agent-access", NODES_AND_UNCERTIFIED, Read, KIB;
    /// Returns the leader's gossip keys and the list of servers, for the key of an enrolled host.
    GossipKeys: "/rpc/gossip-keys", NODES_AND_UNCERTIFIED, Read, KIB;
    /// Frees the name of the host whose key is presented, and ends a server's enrollment. It can be repeated.
    Retire: "/rpc/retire", NODES_AND_UNCERTIFIED, Read, KIB;

    /// Returns the datacenter's CA certificates and time. The WAN port serves it too, to callers without a certificate.
    Authorities: "/rpc/authorities", NODES_AND_UNCERTIFIED, Read, KIB;
    /// Connects back to a host that is about to redeem an invitation, which stays unused.
    CheckPorts: "/rpc/check-ports", NODES_AND_UNCERTIFIED, Read, 4 * KIB;
    /// Redeems an invitation. The WAN port serves it too, to callers without a certificate.
    Enroll: "/rpc/enroll", NODES_AND_UNCERTIFIED, Read, 32 * KIB;
    /// Confirms that an applicant needs no invitation, and revokes one that was for it alone. Served like `Enroll`.
    ConfirmEnrollment: "/rpc/confirm-enrollment", NODES_AND_UNCERTIFIED, Read, 32 * KIB;
    /// Returns the roots of the built-in CA, and how far its rotations have come.
    CaHistory: "/rpc/ca-history", NODES_AND_UNCERTIFIED, Read, KIB;
    /// Returns the built-in CA with its key, for the key of an enrolled server.
    CaKey: "/rpc/ca-key", NODES_AND_UNCERTIFIED, Read, KIB;
    /// Requests a server's vote to bootstrap the datacenter.
    BootstrapVote: "/rpc/bootstrap-vote", SERVERS, Write, MIB;
    /// Returns the CA for the HTTPS certificates of client agents.
    AgentCa: "/rpc/agent-ca", SERVERS, Read, KIB;
    /// Changes a Nacos instance if the server holds it. The largest metadata fits.
    Nacos: "/rpc/nacos", SERVERS, Write, 128 * KIB;
    /// Probes an external check that has failed on the leader. The longest names of a node and a check fit.
    SecondOpinion: "/rpc/second-opinion", SERVERS, Read, 4 * KIB;
    /// Passes a page of the record of callers to another server. Merging it again changes nothing.
    CopyCallers: "/rpc/copy-callers", SERVERS, Read, MIB;
    /// Returns what the server's record of callers has about a service.
    ReadCallers: "/rpc/read-callers", SERVERS, Read, KIB;
    /// Returns a page of the changes to the server's record of the use of tokens.
    TokenUses: "/rpc/token-uses", SERVERS, Read, KIB;

    /// Returns the server's ID.
    Identity: "/rpc/identity", NODES, Read, KIB;
    /// Confirms a keyring operation, or returns newer keys. All keys of a member fit.
    Keyring: "/rpc/keyring", NODES, Write, 4 * KIB;
    /// Follows a migration from Consul. A report on 20,000 instances with one check each fits.
    Takeover: "/rpc/takeover", NODES, Wait, 16 * MIB;
    /// Starts or cancels a step of that migration.
    TakeoverCommand: "/rpc/takeover-command", NODES, Write, 64 * KIB;
    /// Returns the copies of Nacos instances that a client agent is about to register. A batch of the longest IDs fits.
    InstanceCopies: "/rpc/instance-copies", NODES, Read, MIB;
    /// Reports the service lookups that a client agent has received, or the tokens that it holds.
    ReportClients: "/rpc/clients", NODES, Write, REPORTED_CLIENTS_MAX * KIB;
    /// Proposes a write command.
    Propose: "/rpc/propose", NODES, Write, 8 * MIB;
    /// Reads a node from, or writes a command to, the provisional catalog of one server.
    Provisional: "/rpc/provisional", NODES, Write, 8 * MIB;
    /// Resolves a token's permissions.
    Authorize: "/rpc/authorize", NODES, Read, KIB;

    /// Returns immediately, and reports whether the server has a leader.
    Ping: "/rpc/ping", NODES_AND_DATACENTERS, Read, KIB, relayed, internal;
    /// Reads or watches the records of a topic, or watches the names of all.
    Slice: "/rpc/slice", NODES, Wait, 64 * KIB;
    /// Reads or watches the result of a lookup. The cursors of the largest federation fit.
    Lookup: "/rpc/lookup", NODES_AND_DATACENTERS, Wait, MIB, relayed;

    /// Waits for changes to the directory of datacenters, and for a heartbeat. It is how a datacenter joins.
    Link: "/rpc/link", WAN_PEERS, Watch, 8 * MIB, internal;
    /// Runs a step of a migration from Consul for the primary, or announces a secondary to it. It needs no link.
    TakeoverSite: "/rpc/takeover-site", INVITED_DATACENTERS, Write, 64 * KIB;
    /// Waits for changes to the services that another datacenter caches.
    Feed: "/rpc/feed", DATACENTERS, Watch, 8 * MIB, relayed, internal;
    /// Fetches the differences between the primary's ACL objects and a replica. A relay could forge them.
    AclCopy: "/rpc/acl-copy", DATACENTERS, Watch, 8 * MIB, internal;
    /// Waits for changes to a prefix of keys that another datacenter copies. The longest prefix and position fit.
    KvCopy: "/rpc/kv-copy", DATACENTERS, Watch, 16 * KIB, relayed, internal;
    /// Reads the version of another datacenter's ACL objects, before a promotion.
    AclVersion: "/rpc/acl-version", &[Datacenter(Trusted)], Read, KIB, relayed, internal;
    /// Reads when global tokens were last used in another datacenter, and what depends on one of them there.
    TokenUsage: "/rpc/token-usage", &[Datacenter(Trusted)], Read, KIB, relayed;
    /// Reports the new root of the caller's datacenter. The longest history of the largest roots fits.
    RootReport: "/rpc/root-report", DATACENTERS, Read, 256 * KIB, relayed, internal;
    /// Tells the other servers of a datacenter which remote services to cache.
    Prefetch: "/rpc/prefetch", SERVERS, Read, 8 * MIB;
    /// Returns remote services from the cache of another server of the same datacenter.
    SliceCopy: "/rpc/slice-copy", SERVERS, Read, 8 * MIB;
}

impl NodeCall {
    /// Returns the call's request path.
    pub const fn path(self) -> &'static str {
        self.spec().path
    }

    /// Returns whether `caller` may make the call.
    pub fn allows(self, caller: NodeCaller) -> bool {
        self.spec().callers.contains(&caller)
    }

    /// Returns how to send a request that has this [`CallRequest::wait`].
    pub fn kind(self, wait: Option<Duration>) -> RequestKind {
        match (self.spec().retry, wait) {
            (RetryClass::Write, _) => RequestKind::Write,
            (RetryClass::Read, _) | (_, None) => RequestKind::Read,
            (RetryClass::Wait, Some(wait)) => RequestKind::Wait(wait.min(WAIT_MAX)),
            (RetryClass::Watch, Some(wait)) => RequestKind::Watch(wait),
        }
    }
}

impl CallSpec {
    const fn new(path: &'static str, callers: &'static [NodeCaller], retry: RetryClass, bytes_max: usize) -> Self {
        Self { path, callers, retry, request_bytes_max: bytes_max, is_relayed: false, is_internal: false }
    }

    const fn relayed(self) -> Self {
        Self { is_relayed: true, ..self }
    }

    const fn internal(self) -> Self {
        Self { is_internal: true, ..self }
    }
}
