//! The decisions about TLS between nodes, given the keys that the operator has set. Reading the keys and wording the
//! diagnostics is left to `TlsResolver`.

use std::time::Duration;

use super::ConfiguredTlsFiles;
use super::written_flag::{WrittenFlag, is_on};
use crate::config::settings::trust::{AgentCertificates, NodeTrust, PeerCheck};

/// The configuration of TLS between nodes.
pub(super) struct RpcTls<'a> {
    pub(super) named: &'a ConfiguredTlsFiles,
    pub(super) verify_incoming: Option<WrittenFlag>,
    pub(super) verify_outgoing: Option<WrittenFlag>,
    pub(super) verify_server_hostname: Option<WrittenFlag>,
}

/// Why other nodes must, or need not, present a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IncomingVerification<'a> {
    /// Both `verify_incoming` and `verify_outgoing` are false, so plaintext is allowed.
    TlsOptional,
    /// This client agent accepts no RPCs, and it will be issued a certificate.
    AwaitingCertificate,
    /// The key with this path is true.
    EnabledBy(&'a str),
    /// The key with this path is false.
    DisabledBy(&'a str),
    /// No key is set, and this node has a CA and a certificate.
    OnByDefault,
    /// No key is set, and this node lacks a CA or a certificate.
    OffByDefault,
}

/// This node's use of the CA that `tribune init` creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BuiltinCaUse {
    Unused,
    /// This client agent follows its rotations.
    Follows,
    /// This server signs certificates with it.
    Signs {
        certificate_ttl: Duration,
    },
}

impl RpcTls<'_> {
    /// Returns the path of `verify_outgoing` if plaintext is allowed with nodes that lack TLS, which requires both
    /// verify keys to be explicitly false.
    pub(super) fn plaintext_key(&self) -> Option<&str> {
        let incoming = self.verify_incoming.as_ref()?;
        let outgoing = self.verify_outgoing.as_ref()?;
        let is_optional = !incoming.value && !outgoing.value && self.named.has_authority();
        is_optional.then_some(outgoing.key.as_str())
    }

    /// Returns whether no key shows an intent about TLS between nodes, so that a CA alone would turn it on.
    pub(super) fn is_implied(&self, is_server: bool, agents: AgentCertificates) -> bool {
        // A client agent accepts no RPCs, so its `verify_incoming` says nothing about the other nodes.
        let is_requested = is_on(self.verify_outgoing.as_ref())
            || is_on(self.verify_server_hostname.as_ref())
            || (is_server && is_on(self.verify_incoming.as_ref()));
        !is_requested && self.plaintext_key().is_none() && agents == AgentCertificates::Installed
    }

    /// Decides whether other nodes must present a certificate.
    pub(super) fn incoming(&self, agents: AgentCertificates) -> IncomingVerification<'_> {
        if self.plaintext_key().is_some() {
            return IncomingVerification::TlsOptional;
        }
        if agents == AgentCertificates::Requested {
            return IncomingVerification::AwaitingCertificate;
        }
        match &self.verify_incoming {
            Some(WrittenFlag { key, value: true }) => IncomingVerification::EnabledBy(key),
            Some(WrittenFlag { key, value: false }) => IncomingVerification::DisabledBy(key),
            None if self.named.has_credentials() => IncomingVerification::OnByDefault,
            None => IncomingVerification::OffByDefault,
        }
    }

    /// Decides how this node and the others authenticate each other.
    pub(super) fn trust(&self, agents: AgentCertificates, builtin_ca: BuiltinCaUse) -> NodeTrust {
        if !self.named.has_authority() {
            return NodeTrust::Plaintext;
        }
        let peers = self.incoming(agents).peer_check();
        match builtin_ca {
            BuiltinCaUse::Signs { certificate_ttl } => NodeTrust::EnrolledServer { peers, certificate_ttl },
            // A client agent with its own certificate requests none, and so is not enrolled.
            BuiltinCaUse::Follows if agents == AgentCertificates::Requested => NodeTrust::EnrolledClient { peers },
            BuiltinCaUse::Follows | BuiltinCaUse::Unused => {
                let accepts_host_names = !is_on(self.verify_server_hostname.as_ref());
                NodeTrust::External { peers, agents, accepts_host_names }
            }
        }
    }
}

impl IncomingVerification<'_> {
    pub(super) fn peer_check(self) -> PeerCheck {
        match self {
            Self::TlsOptional => PeerCheck::Optional,
            Self::EnabledBy(_) | Self::OnByDefault => PeerCheck::Mutual,
            Self::AwaitingCertificate | Self::DisabledBy(_) | Self::OffByDefault => PeerCheck::ServersOnly,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CA: Option<&str> = Some("ca");
    const CERT: Option<&str> = Some("cert");

    fn flag(key: &str, value: Option<bool>) -> Option<WrittenFlag> {
        value.map(|value| WrittenFlag { key: key.to_owned(), value })
    }

    fn rpc(named: &ConfiguredTlsFiles, incoming: Option<bool>, outgoing: Option<bool>) -> RpcTls<'_> {
        RpcTls {
            named,
            verify_incoming: flag("incoming", incoming),
            verify_outgoing: flag("outgoing", outgoing),
            verify_server_hostname: None,
        }
    }

    #[test]
    fn incoming_verification_follows_keys_then_files() {
        use AgentCertificates::{Installed, Issued, Requested};
        let cases = [
            (CA, CERT, None, None, Installed, IncomingVerification::OnByDefault),
            (CA, CERT, None, Some(false), Issued, IncomingVerification::OnByDefault),
            (CA, None, None, None, Installed, IncomingVerification::OffByDefault),
            (None, CERT, None, None, Installed, IncomingVerification::OffByDefault),
            (None, None, Some(true), None, Installed, IncomingVerification::EnabledBy("incoming")),
            (CA, CERT, Some(false), None, Installed, IncomingVerification::DisabledBy("incoming")),
            (CA, CERT, Some(false), Some(true), Installed, IncomingVerification::DisabledBy("incoming")),
            (None, CERT, Some(false), Some(false), Installed, IncomingVerification::DisabledBy("incoming")),
            (CA, CERT, Some(false), Some(false), Installed, IncomingVerification::TlsOptional),
            (CA, None, Some(false), Some(false), Requested, IncomingVerification::TlsOptional),
            (CA, None, Some(true), None, Requested, IncomingVerification::AwaitingCertificate),
        ];
        for (number, (ca, cert, incoming, outgoing, agents, expected)) in cases.into_iter().enumerate() {
            let named = ConfiguredTlsFiles::with(ca, cert);
            assert_eq!(rpc(&named, incoming, outgoing).incoming(agents), expected, "case {number}");
        }
    }

    #[test]
    fn tls_is_implied_unless_a_key_shows_an_intent() {
        let named = ConfiguredTlsFiles::with(CA, CERT);
        let installed = AgentCertificates::Installed;
        assert!(rpc(&named, None, None).is_implied(true, installed));
        assert!(rpc(&named, Some(false), None).is_implied(true, installed));
        assert!(rpc(&named, Some(true), None).is_implied(false, installed), "a client agent accepts no RPCs");
        assert!(!rpc(&named, Some(true), None).is_implied(true, installed));
        assert!(!rpc(&named, None, Some(true)).is_implied(false, installed));
        assert!(!rpc(&named, Some(false), Some(false)).is_implied(true, installed));
        assert!(!rpc(&named, None, None).is_implied(true, AgentCertificates::Issued));
        let by_name = RpcTls { verify_server_hostname: flag("names", Some(true)), ..rpc(&named, None, None) };
        assert!(!by_name.is_implied(false, installed));
    }

    #[test]
    fn trust_follows_the_source_of_the_certificate() {
        use AgentCertificates::{Installed, Issued, Requested};
        let certificate_ttl = Duration::from_secs(60);
        let signs = BuiltinCaUse::Signs { certificate_ttl };
        let external = |peers, agents| NodeTrust::External { peers, agents, accepts_host_names: true };
        let cases = [
            (None, CERT, Issued, signs, NodeTrust::Plaintext),
            (CA, CERT, Issued, signs, NodeTrust::EnrolledServer { peers: PeerCheck::Mutual, certificate_ttl }),
            (CA, None, Requested, BuiltinCaUse::Follows, NodeTrust::EnrolledClient { peers: PeerCheck::ServersOnly }),
            (CA, CERT, Installed, BuiltinCaUse::Follows, external(PeerCheck::Mutual, Installed)),
            (CA, None, Requested, BuiltinCaUse::Unused, external(PeerCheck::ServersOnly, Requested)),
        ];
        for (number, (ca, cert, agents, builtin_ca, expected)) in cases.into_iter().enumerate() {
            let named = ConfiguredTlsFiles::with(ca, cert);
            assert_eq!(rpc(&named, None, None).trust(agents, builtin_ca), expected, "case {number}");
        }
    }
}
