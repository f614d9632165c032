//! Translates TLS errors into actionable messages.

use std::io;

use rustls::AlertDescription;
use tribune_core::CallError;
use tribune_trust_store::is_ca_used_as_leaf;

use crate::call::ConnectError;

/// Extracts the rustls error from an I/O error.
pub(crate) fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Classifies a failed handshake: TLS errors are rejections, while I/O errors may be transient.
pub(crate) fn handshake_error(error: &io::Error) -> ConnectError {
    match tls_error(error) {
        Some(rustls::Error::InvalidCertificate(reason)) => {
            let cause = describe_certificate_error(reason);
            CallError::Refused(format!("the peer's certificate is not accepted: {cause}")).into()
        }
        Some(rustls::Error::AlertReceived(alert)) => ConnectError::RefusedByPeer(*alert),
        Some(rustls::Error::InvalidMessage(_)) => ConnectError::WithoutTls,
        Some(other) => CallError::Refused(other.to_string()).into(),
        None => CallError::NotSent(format!("the TLS handshake was interrupted: {error}")).into(),
    }
}

/// Explains why the peer rejected this node's certificate. An alert is only a code; the details are in the peer's log.
pub(crate) fn describe_alert(alert: AlertDescription) -> &'static str {
    match alert {
        AlertDescription::CertificateRequired => {
            "it requires a certificate, and this node has none: set cert_file and key_file (create them with \
             `tribune tls cert create -client`), or set auto_encrypt.tls here and auto_encrypt.allow_tls on the \
             servers"
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "it does not trust the CA that issued our certificate (with an external PKI, its ca_file must contain the \
             CA of our cert_file)"
        }
        AlertDescription::CertificateExpired => {
            "our certificate has expired or is not valid yet: renew the one in cert_file, and compare the clocks of both \
             hosts"
        }
        AlertDescription::UnsupportedCertificate => {
            "our certificate is not valid for client authentication: it needs the extended key usage clientAuth in \
             addition to serverAuth; `tribune tls cert create` sets both"
        }
        AlertDescription::AccessDenied => {
            "it does not accept, or no longer accepts, this agent's server-issued certificate (auto_encrypt); a new \
             one is requested automatically"
        }
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "our certificate does not identify this node as a server or client agent of that datacenter: create one \
             with `tribune tls cert create`; see the peer's log for details"
        }
        AlertDescription::ProtocolVersion => "no common TLS version: compare tls_min_version on both nodes",
        _ => "see the peer's log for details",
    }
}

/// Describes a certificate error and its remedy.
pub(crate) fn describe_certificate_error(error: &rustls::CertificateError) -> String {
    use rustls::CertificateError::{
        ApplicationVerificationFailure, BadSignature, Expired, ExpiredContext, InvalidPurpose, InvalidPurposeContext,
        NotValidYet, NotValidYetContext, Other, UnknownIssuer, UnsupportedSignatureAlgorithmContext,
        UnsupportedSignatureAlgorithmForPublicKeyContext,
    };

    match error {
        // `BadSignature` means that the issuer is a different CA with the same name as a trusted one.
        UnknownIssuer | BadSignature => {
            "it was not issued by a trusted CA; with an external PKI, ca_file must contain the CA of both sides; \
             otherwise the host or datacenter needs an invitation: see this error in the troubleshooting guide"
                .to_owned()
        }
        Expired | ExpiredContext { .. } => {
            format!("{error}; compare the clocks of both hosts, or renew it with `tribune tls cert create` and reload")
        }
        NotValidYet | NotValidYetContext { .. } => {
            format!("{error}; the clock of one of the two hosts is wrong: compare their times")
        }
        InvalidPurpose | InvalidPurposeContext { .. } => {
            format!("{error}; nodes need both extended key usages, serverAuth and clientAuth")
        }
        UnsupportedSignatureAlgorithmContext { .. } | UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "it or its CA uses an unsupported algorithm, such as SHA-1; sign it again with SHA-256".to_owned()
        }
        ApplicationVerificationFailure => {
            "a server issued it to a client agent (auto_encrypt), and it is not, or no longer, valid here; the \
             agent requests a new one automatically, which a host that was expelled does not get"
                .to_owned()
        }
        Other(_) if is_ca_used_as_leaf(error) => {
            "it is a CA certificate that is not in ca_file; create a certificate for each node with `tribune tls \
             cert create`"
                .to_owned()
        }
        Other(other) => other.to_string(),
        _ => error.to_string(),
    }
}
