//! The decisions about the HTTPS port, which follow those about TLS between nodes. Reading the keys and wording the
//! diagnostics is left to `TlsResolver`.

use tribune_net::TlsFiles;

use super::ConfiguredTlsFiles;
use super::written_flag::WrittenFlag;
use crate::config::settings::trust::{AgentCertificates, PeerCheck};

/// The configuration of HTTPS, with the parts of that between nodes on which it depends.
pub(super) struct HttpsTls<'a> {
    pub(super) named: &'a ConfiguredTlsFiles,
    pub(super) verify_incoming: Option<WrittenFlag>,
    pub(super) rpc_files: &'a TlsFiles,
    pub(super) agents: AgentCertificates,
    pub(super) peers: PeerCheck,
}

/// Where the certificate for HTTPS comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HttpsCertificate {
    /// From `cert_file`, or from the built-in CA of this server.
    Configured,
    /// The servers will issue it to this client agent.
    Awaited,
    /// There is none, so HTTPS is not served.
    Missing,
}

impl HttpsTls<'_> {
    pub(super) fn certificate(&self) -> HttpsCertificate {
        if self.named.has_certificate() {
            HttpsCertificate::Configured
        } else if self.agents == AgentCertificates::Requested {
            HttpsCertificate::Awaited
        } else {
            HttpsCertificate::Missing
        }
    }

    /// Returns the path of the key that requires client certificates, if its CA and certificate have yet to be checked.
    pub(super) fn unchecked_key(&self) -> Option<&str> {
        // In both cases, missing files have been reported for the traffic between nodes.
        let is_checked = self.certificate() == HttpsCertificate::Awaited
            || (self.peers == PeerCheck::Mutual && self.named.files == *self.rpc_files);
        match &self.verify_incoming {
            Some(flag) if flag.value && !is_checked => Some(flag.key.as_str()),
            _ => None,
        }
    }

    /// Returns the files to serve HTTPS with. `loaded` is the result of validating the configured ones.
    pub(super) fn files(&self, loaded: Option<TlsFiles>) -> Option<TlsFiles> {
        match self.certificate() {
            HttpsCertificate::Configured => loaded,
            HttpsCertificate::Awaited if self.named.has_authority() => Some(self.named.files.clone()),
            // The certificate will come from the servers, so their CA is the default.
            HttpsCertificate::Awaited => Some(TlsFiles {
                ca_file: self.rpc_files.ca_file.clone(),
                ca_path: self.rpc_files.ca_path.clone(),
                ..self.named.files.clone()
            }),
            HttpsCertificate::Missing => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CA: Option<&str> = Some("ca");
    const WEB_CA: Option<&str> = Some("web-ca");
    const CERT: Option<&str> = Some("cert");

    #[test]
    fn https_files_follow_the_source_of_the_certificate() {
        use AgentCertificates::{Installed, Requested};
        let rpc_files = ConfiguredTlsFiles::with(CA, None).files;
        let files = |ca, cert| Some(ConfiguredTlsFiles::with(ca, cert).files);
        let cases = [
            (None, CERT, Installed, HttpsCertificate::Configured, files(None, CERT)),
            (None, CERT, Requested, HttpsCertificate::Configured, files(None, CERT)),
            (WEB_CA, None, Requested, HttpsCertificate::Awaited, files(WEB_CA, None)),
            (None, None, Requested, HttpsCertificate::Awaited, files(CA, None)),
            (WEB_CA, None, Installed, HttpsCertificate::Missing, None),
        ];
        for (number, (ca, cert, agents, certificate, expected)) in cases.into_iter().enumerate() {
            let named = ConfiguredTlsFiles::with(ca, cert);
            let peers = PeerCheck::ServersOnly;
            let https = HttpsTls { named: &named, verify_incoming: None, rpc_files: &rpc_files, agents, peers };
            assert_eq!(https.certificate(), certificate, "case {number}");
            assert_eq!(https.files(Some(named.files.clone())), expected, "case {number}");
        }
    }

    #[test]
    fn files_shared_with_rpc_are_checked_once() {
        use AgentCertificates::{Installed, Requested};
        let rpc_files = ConfiguredTlsFiles::with(CA, None).files;
        let cases = [
            (CA, Some(true), Installed, PeerCheck::Mutual, None),
            (CA, Some(true), Installed, PeerCheck::ServersOnly, Some("incoming")),
            (WEB_CA, Some(true), Installed, PeerCheck::Mutual, Some("incoming")),
            (WEB_CA, Some(true), Requested, PeerCheck::ServersOnly, None),
            (WEB_CA, Some(false), Installed, PeerCheck::Mutual, None),
            (WEB_CA, None, Installed, PeerCheck::Mutual, None),
        ];
        for (number, (ca, incoming, agents, peers, expected)) in cases.into_iter().enumerate() {
            let named = ConfiguredTlsFiles::with(ca, None);
            let verify_incoming = incoming.map(|value| WrittenFlag { key: "incoming".to_owned(), value });
            let https = HttpsTls { named: &named, verify_incoming, rpc_files: &rpc_files, agents, peers };
            assert_eq!(https.unchecked_key(), expected, "case {number}");
        }
    }
}
