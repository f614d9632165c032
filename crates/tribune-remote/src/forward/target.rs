//! What one node may ask of another: the HTTP API, or one of a few calls of our own. Both are types, so that no path
//! that a client writes can ever name a call.

use tribune_api::query_parameters::{decode_path_segment, routed_path};

/// What everything in the HTTP API begins with.
const API_PREFIX: &str = "/v1/";

/// Where a request is to be answered at its destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RequestTarget {
    /// The HTTP API, on behalf of a client.
    Api(ApiPath),
    /// A call that only nodes make.
    Call(NodeCall),
}

/// A path of the HTTP API, escapes and all, that begins with `/v1/` as it is written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiPath(String);

/// A call between nodes. Bodies are msgpack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeCall {
    /// A ping: answered at once, with whether the server knows of a leader.
    Ping,
    /// The records of a topic, now or when they have changed.
    Slice,
    /// What a prepared query finds, now or when that has changed.
    Query,
    /// The tallies of services, now or when they have changed.
    Summary,
    /// Has a command written.
    Propose,
    /// What the bearer of a token may do.
    Authorize,
    /// What differs between the primary datacenter's objects of access control and a copy, with hashed secrets. Only the
    /// gateway between datacenters answers it.
    AclCopy,
}

impl RequestTarget {
    /// What another node asks for; `None` for what no node asks.
    pub(crate) fn from_path(path: &str) -> Option<Self> {
        let call = NodeCall::ALL.into_iter().find(|call| call.path() == path);
        call.map(Self::Call).or_else(|| ApiPath::new(path).map(Self::Api))
    }

    /// The call, if it is one.
    pub(crate) fn node_call(&self) -> Option<NodeCall> {
        match self {
            Self::Api(_) => None,
            Self::Call(call) => Some(*call),
        }
    }

    /// The path as it stands in a request.
    pub(crate) fn path(&self) -> &str {
        match self {
            Self::Api(ApiPath(path)) => path,
            Self::Call(call) => call.path(),
        }
    }
}

impl ApiPath {
    /// The path of a client's request, if it leads into the API. An escaped `/%761/` is written out, for nodes
    /// compare the beginning of a path as it stands.
    pub(crate) fn new(path: &str) -> Option<Self> {
        if path.starts_with(API_PREFIX) {
            return Some(Self(path.to_owned()));
        }
        let (version, rest) = path.strip_prefix('/')?.split_once('/')?;
        let is_api = decode_path_segment(version).is_ok_and(|version| version == API_PREFIX.trim_matches('/'));
        is_api.then(|| Self(format!("{API_PREFIX}{rest}")))
    }

    /// The path as a router reads it.
    pub(crate) fn routed(&self) -> std::borrow::Cow<'_, str> {
        routed_path(&self.0)
    }
}

impl NodeCall {
    /// All of them.
    pub const ALL: [Self; 7] =
        [Self::Ping, Self::Slice, Self::Query, Self::Summary, Self::Propose, Self::Authorize, Self::AclCopy];

    /// Where it is answered.
    pub const fn path(self) -> &'static str {
        match self {
            Self::Ping => "/rpc/knock",
            Self::Slice => "/rpc/slice",
            Self::Query => "/rpc/query",
            Self::Summary => "/rpc/summary",
            Self::Propose => "/rpc/propose",
            Self::Authorize => "/rpc/authorize",
            Self::AclCopy => "/rpc/acl-copy",
        }
    }

    /// Why it is answered for nodes of this datacenter only; `None` when it is for others too.
    pub(crate) fn local_reason(self) -> Option<&'static str> {
        match self {
            Self::Propose => Some("commands are written in the datacenter of their agent only"),
            Self::Authorize => Some("tokens are judged in the datacenter where they are shown"),
            Self::Ping | Self::Slice | Self::Query | Self::Summary | Self::AclCopy => None,
        }
    }

    /// Whether only servers of other datacenters are answered, whose certificates stand for what they keep to
    /// themselves.
    pub(crate) fn is_between_datacenters(self) -> bool {
        matches!(self, Self::Summary | Self::AclCopy)
    }
}

/// Whether a client's request is for the HTTP API; everything else is answered by the node that was asked.
pub fn is_api_path(path: &str) -> bool {
    path.starts_with(API_PREFIX) || ApiPath::new(path).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_path_of_a_client_names_a_call() {
        for call in NodeCall::ALL {
            assert_eq!(RequestTarget::from_path(call.path()), Some(RequestTarget::Call(call)));
            let escaped = call.path().replace('r', "%72");
            for path in [call.path(), &escaped, &format!("/.{}", call.path()), &format!("/{}", call.path())] {
                assert_eq!(ApiPath::new(path), None, "{path}");
            }
            let below = ApiPath::new(&format!("/v1/..{}", call.path())).unwrap();
            assert!(matches!(RequestTarget::from_path(&below.0), Some(RequestTarget::Api(_))), "{below:?}");
        }
    }

    #[test]
    fn the_api_is_known_however_it_is_written() {
        let written = |path: &str| ApiPath::new(path).map(|path| path.0);
        assert_eq!(written("/v1/kv/a%2fb").as_deref(), Some("/v1/kv/a%2fb"));
        assert_eq!(written("/%761/kv/a%2fb").as_deref(), Some("/v1/kv/a%2fb"));
        for path in ["/", "/v1", "/ui/", "/v1%2fkv/a", "/raft/vote", "/gossip/packet", "*", ""] {
            assert_eq!(written(path), None, "{path}");
        }
    }
}
