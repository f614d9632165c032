//! What the errors of TLS mean, in words that say what to do.

use std::io;

use rustls::AlertDescription;
use tribune_core::CallError;

/// What an error begins with whose reason is our certificate.
pub(crate) const REFUSED_BY_PEER: &str = "it refused the connection";

/// What is said of a node that answers a handshake with something else.
const WITHOUT_TLS: &str = "it does not speak TLS there: set up its certificates, or another port";

/// Whether a handshake failed because the other side does not speak TLS.
pub(crate) fn is_without_tls(error: &CallError) -> bool {
    matches!(error, CallError::Refused(why) if why == WITHOUT_TLS)
}

/// The error of TLS that an error of a stream stands for.
pub(crate) fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// What a failed handshake means: a rejected certificate is a refusal, everything else may be temporary.
pub(crate) fn handshake_error(error: &io::Error) -> CallError {
    match tls_error(error) {
        Some(rustls::Error::InvalidCertificate(why)) => {
            CallError::Refused(format!("its certificate is not accepted: {}", describe_certificate_error(why)))
        }
        Some(rustls::Error::AlertReceived(alert)) => {
            CallError::Refused(format!("{REFUSED_BY_PEER} ({alert:?}): {}", describe_alert(*alert)))
        }
        Some(rustls::Error::InvalidMessage(_)) => CallError::Refused(WITHOUT_TLS.to_owned()),
        Some(other) => CallError::Refused(other.to_string()),
        None => CallError::NotSent(format!("the TLS handshake ended early: {error}")),
    }
}

/// What the other side has against our certificate. It sends a number only, and writes the details into its own log.
pub(crate) fn describe_alert(alert: AlertDescription) -> &'static str {
    match alert {
        AlertDescription::CertificateRequired => {
            "it wants a certificate, and this node has none: set cert_file and key_file (`tribune tls cert create -client` \
             makes them), or auto_encrypt.tls here and auto_encrypt.allow_tls on the servers"
        }
        AlertDescription::UnknownCA | AlertDescription::DecryptError => {
            "it does not know the CA that issued our certificate: its ca_file must hold the CA of our cert_file"
        }
        AlertDescription::CertificateExpired => {
            "our certificate has expired or is not valid yet: renew the one in cert_file, and compare the clocks of both \
             hosts"
        }
        AlertDescription::UnsupportedCertificate => {
            "our certificate may not be used to call others: it needs the extended key usage clientAuth beside serverAuth; \
             `tribune tls cert create` makes one that has both"
        }
        AlertDescription::AccessDenied => {
            "the certificate that a server gave this agent (auto_encrypt) does not count there or not any more; the next is \
             asked for by itself"
        }
        AlertDescription::BadCertificate | AlertDescription::CertificateUnknown => {
            "our certificate does not say that this node is a server or client agent of that datacenter: \
             `tribune tls cert create` makes one that does; its log says more"
        }
        AlertDescription::ProtocolVersion => "the two speak no common version of TLS: compare tls_min_version",
        _ => "its log says why",
    }
}

/// What is wrong with a certificate, in words.
pub(crate) fn describe_certificate_error(error: &rustls::CertificateError) -> String {
    use rustls::CertificateError::{
        ApplicationVerificationFailure, BadSignature, Expired, ExpiredContext, InvalidPurpose, InvalidPurposeContext,
        NotValidYet, NotValidYetContext, Other, UnknownIssuer,
    };
    match error {
        // A bad signature is that of another CA which has the name of one of ours.
        UnknownIssuer | BadSignature => {
            "no CA that we know issued it; ca_file must hold the CA of both sides".to_owned()
        }
        Expired | ExpiredContext { .. } => {
            format!("{error}; renew it with `tribune tls cert create` and reload")
        }
        NotValidYet | NotValidYetContext { .. } => {
            format!("{error}; one of the two hosts has a wrong clock: compare their times")
        }
        InvalidPurpose | InvalidPurposeContext { .. } => {
            format!("{error}; nodes need both extended key usages, serverAuth and clientAuth")
        }
        ApplicationVerificationFailure => {
            "a server gave it to a client agent (auto_encrypt), and it does not count here or not any more; the agent asks for \
             the next by itself"
                .to_owned()
        }
        Other(other) if other.to_string() == "CaUsedAsEndEntity" => {
            "it is that of a CA which ca_file does not hold; make one for each node with `tribune tls cert create`".to_owned()
        }
        Other(other) => other.to_string(),
        _ => error.to_string(),
    }
}
