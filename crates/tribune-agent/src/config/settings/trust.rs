//! The trust mode: how the nodes of a datacenter recognize each other. `tls.rs` resolves it from the keys, and
//! `identity.rs` compares the modes. It is fixed until a restart, unlike the paths of the certificate files.

use std::time::Duration;

/// How this node and the other nodes of its datacenter authenticate each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NodeTrust {
    /// No TLS between nodes.
    #[default]
    Plaintext,
    /// A server that `init` or `join` has set up. Hosts have records, and the datacenter has its own CA.
    EnrolledServer {
        /// What other nodes must prove.
        peers: PeerCheck,
        /// The lifetime of the certificates that this server signs for itself and others.
        certificate_ttl: Duration,
    },
    /// A client agent that `join` has set up in such a datacenter.
    EnrolledClient {
        /// What the servers must prove.
        peers: PeerCheck,
    },
    /// The operator's CA, as in Consul.
    External {
        /// What other nodes must prove.
        peers: PeerCheck,
        /// Where the certificates of client agents come from.
        agents: AgentCertificates,
        /// Whether a certificate with host names but no role is accepted, within the datacenter, for the member that it
        /// names.
        accepts_host_names: bool,
    },
}

/// What a node with a CA requires of the other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerCheck {
    /// Both ends present a certificate.
    Mutual,
    /// Servers are verified, and callers need no certificate.
    ServersOnly,
    /// Plaintext is allowed with nodes that lack TLS, for a rolling migration of a datacenter to TLS.
    Optional,
}

/// This node's part in providing client agents with certificates under the operator's CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AgentCertificates {
    /// None: the operator installs them.
    Installed,
    /// This server issues them (`auto_encrypt.allow_tls`).
    Issued,
    /// This client agent requests its own (`auto_encrypt.tls`).
    Requested,
}

impl NodeTrust {
    /// Returns whether other nodes must present a certificate.
    pub fn requires_certificate(self) -> bool {
        self.peers() == Some(PeerCheck::Mutual)
    }

    /// Returns whether this node has a CA, and yet uses plaintext with nodes that lack TLS.
    pub fn is_tls_optional(self) -> bool {
        self.peers() == Some(PeerCheck::Optional)
    }

    /// Returns whether the datacenter has the built-in CA, and so rotates its CA and its gossip key by itself.
    pub fn is_enrolled(self) -> bool {
        matches!(self, Self::EnrolledServer { .. } | Self::EnrolledClient { .. })
    }

    /// Returns whether this is a server with the key of the built-in CA.
    pub fn has_ca_key(self) -> bool {
        matches!(self, Self::EnrolledServer { .. })
    }

    /// Returns whether this server issues certificates to client agents.
    pub fn issues_certificates(self) -> bool {
        matches!(self, Self::EnrolledServer { .. } | Self::External { agents: AgentCertificates::Issued, .. })
    }

    /// Returns whether this client agent obtains its certificate from the servers.
    pub fn awaits_certificate(self) -> bool {
        matches!(self, Self::EnrolledClient { .. } | Self::External { agents: AgentCertificates::Requested, .. })
    }

    /// Returns whether a certificate without a role is accepted for the member that it names.
    pub fn accepts_host_names(self) -> bool {
        matches!(self, Self::External { accepts_host_names: true, .. })
    }

    fn peers(self) -> Option<PeerCheck> {
        match self {
            Self::Plaintext => None,
            Self::EnrolledServer { peers, .. } | Self::EnrolledClient { peers } | Self::External { peers, .. } => {
                Some(peers)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tribune_core::DatacenterName;

    use super::*;
    use crate::config::settings::tls::{TlsResolver, TlsSettings};
    use crate::config::{ConfigSource, ConfigSources};

    /// The keys that decide the mode, each with the texts that it can have. The first text leaves it unset.
    const KEYS: [&[&str]; 10] = [
        &["", "server = true"],
        &["", "ca_file = \"ca\""],
        &["", "cert_file = \"cert\" key_file = \"key\""],
        &["", "tls { https { cert_file = \"web\" key_file = \"web-key\" } }"],
        &["", "verify_incoming = true", "verify_incoming = false"],
        &["", "verify_outgoing = true", "verify_outgoing = false"],
        &["", "verify_server_hostname = true", "verify_server_hostname = false"],
        &["", "auto_encrypt { allow_tls = true }"],
        &["", "auto_encrypt { tls = true }"],
        &["", "auto_encrypt { builtin_ca = true }"],
    ];

    /// Everything that other code learns from the mode.
    #[derive(Debug, PartialEq)]
    struct Behavior {
        uses_tls: bool,
        requires_certificate: bool,
        is_tls_optional: bool,
        accepts_host_names: bool,
        issues_certificates: bool,
        is_enrolled: bool,
        has_ca_key: bool,
        awaits_certificate: bool,
        https_awaits_certificate: bool,
    }

    /// What a combination of `KEYS` states, derived independently of the resolver.
    struct TrustKeys {
        is_server: bool,
        has_ca: bool,
        has_cert_file: bool,
        has_https_certificate: bool,
        has_credentials: bool,
        incoming: Option<bool>,
        outgoing: Option<bool>,
        verifies_names: bool,
        offers_certificates: bool,
        awaits_certificate: bool,
        has_ca_key: bool,
        is_enrolled: bool,
    }

    impl TrustKeys {
        fn parse(text: &str) -> Self {
            let has = |line: &str| text.lines().any(|own| own.starts_with(line));
            let switch = |key: &str| has(key).then(|| has(&format!("{key} = true")));
            let is_server = has("server");
            let has_ca = has("ca_file");
            let has_cert_file = has("cert_file");
            let requests = !is_server && has("auto_encrypt { tls");
            let has_builtin_ca = has("auto_encrypt { builtin_ca");
            let has_ca_key = has_builtin_ca && !requests;
            let awaits_certificate = requests && !has_cert_file;
            Self {
                is_server,
                has_ca,
                has_cert_file,
                has_https_certificate: has("tls { https"),
                has_credentials: has_ca && (has_cert_file || has_ca_key),
                incoming: switch("verify_incoming"),
                outgoing: switch("verify_outgoing"),
                verifies_names: switch("verify_server_hostname") == Some(true),
                offers_certificates: is_server && has("auto_encrypt { allow_tls"),
                awaits_certificate,
                has_ca_key,
                is_enrolled: has_ca_key || (has_builtin_ca && awaits_certificate),
            }
        }

        fn must_be_refused(&self) -> bool {
            let needs_ca = self.outgoing == Some(true) || self.verifies_names || self.awaits_certificate;
            let lacks_ca = needs_ca && !self.has_ca;
            let lacks_credentials = self.incoming == Some(true) && !self.awaits_certificate && !self.has_credentials;
            let misuses_builtin_ca = self.has_ca_key && (!self.is_server || !self.has_ca || self.has_cert_file);
            let cannot_issue = self.offers_certificates && !self.has_credentials;
            lacks_ca || lacks_credentials || misuses_builtin_ca || cannot_issue
        }
    }

    /// Returns the behavior that the keys ask for, or `None` if they must be refused.
    fn expected(text: &str) -> Option<Behavior> {
        let keys = TrustKeys::parse(text);
        if keys.must_be_refused() {
            return None;
        }
        Some(Behavior {
            uses_tls: keys.has_ca,
            requires_certificate: !keys.awaits_certificate && keys.incoming.unwrap_or(keys.has_credentials),
            is_tls_optional: keys.has_ca && keys.incoming == Some(false) && keys.outgoing == Some(false),
            accepts_host_names: keys.has_ca && !keys.verifies_names && !keys.is_enrolled,
            issues_certificates: keys.has_ca_key || (keys.offers_certificates && keys.has_credentials),
            is_enrolled: keys.is_enrolled,
            has_ca_key: keys.has_ca_key,
            awaits_certificate: keys.awaits_certificate,
            https_awaits_certificate: keys.awaits_certificate && !keys.has_https_certificate,
        })
    }

    fn resolve(text: &str) -> Option<TlsSettings> {
        let files = vec![ConfigSource::Fragment(text.to_owned())];
        let mut config = ConfigSources { files, text_only: true, ..ConfigSources::default() }.read();
        let datacenter = DatacenterName::new("dc1").unwrap();
        let is_server = text.contains("server = true");
        let tls =
            TlsResolver { config: &mut config, datacenter: &datacenter, domain: "consul", is_server }.resolve(false);
        config.refusals.is_empty().then_some(tls)
    }

    fn behavior_of(tls: &TlsSettings) -> Behavior {
        assert_eq!(tls.trust == NodeTrust::Plaintext, tls.files.is_none());
        Behavior {
            uses_tls: tls.trust != NodeTrust::Plaintext,
            requires_certificate: tls.trust.requires_certificate(),
            is_tls_optional: tls.trust.is_tls_optional(),
            accepts_host_names: tls.trust.accepts_host_names(),
            issues_certificates: tls.trust.issues_certificates(),
            is_enrolled: tls.trust.is_enrolled(),
            has_ca_key: tls.trust.has_ca_key(),
            awaits_certificate: tls.trust.awaits_certificate(),
            https_awaits_certificate: tls.https_awaits_certificate(),
        }
    }

    #[test]
    fn every_combination_of_keys_has_the_expected_trust() {
        let mut texts = vec![String::new()];
        for choices in KEYS {
            texts = texts.iter().flat_map(|text| choices.iter().map(move |line| format!("{text}{line}\n"))).collect();
        }
        for text in texts {
            let tls = resolve(&text);
            assert_eq!(tls.as_ref().map(behavior_of), expected(&text), "{text}");
        }
    }
}
