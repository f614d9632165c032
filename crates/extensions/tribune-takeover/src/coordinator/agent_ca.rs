//! Imports the CA of Consul's `auto_encrypt`, so that HTTPS clients of client agents keep the root that they trust.
//!
//! Consul's agent cannot supply such a certificate: it keeps its own in memory, and those that its API issues name a
//! service but no host. Only a snapshot has the CA's key, so the import needs the operator's token.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::timeout;
use tribune_api::takeover::FindingSeverity::{Note, Warning};
use tribune_api::takeover::{TakeoverFinding, TakeoverRisk};
use tribune_api::timestamp::format_rfc3339;
use tribune_net::AgentCa;
use tribune_net::ca::{AuthorityError, CertificateAndKey};
use tribune_snapshot::consul::ConnectCa;

use super::attempt::{TakeoverAttempt, compute};
use super::findings::finding;
use super::run::ConsulCopy;

/// How long the other servers have to copy the CA. Those that have an earlier one compare it every 30 seconds.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(40);

/// Where the servers keep the CA of `auto_encrypt`, outside of the log.
pub trait AgentCaImporter: Send + Sync {
    /// Replaces the CA, and returns when a majority of the servers has it. Cancel safe.
    fn import(&self, ca: AgentCa) -> BoxFuture<'_, ()>;
}

impl TakeoverAttempt<'_> {
    /// Imports the CA of the Consul that `copy` is from, or warns that the issuer will change.
    pub(super) async fn import_agent_ca(&self, copy: &ConsulCopy) -> Result<(), String> {
        let Some(importer) = &self.config.agent_ca else { return Ok(()) };
        if copy.origin.datacenter != self.config.datacenter.as_str() {
            return Ok(());
        }
        self.begin_step("Importing the CA of auto_encrypt");
        let archive = self.fetch_snapshot().await?;
        let found = compute(move || ConnectCa::read(&archive[..]).map_err(|error| error.0)).await?;
        let is_intermediate = found.as_ref().is_some_and(|ca| ca.signer.trim() != ca.root.trim());
        let ca = match convert_ca(found, copy.index) {
            Ok(ca) => ca,
            Err(warning) => {
                self.note([warning]);
                return Ok(());
            }
        };

        if is_intermediate && let Some(end) = ca.usable_until() {
            let text = format!(
                "Tribune cannot renew the intermediate CA of this datacenter, and replaces it with a root of its own \
                 at {}. HTTPS clients of agents with auto_encrypt must then trust that root.",
                format_rfc3339(end.into())
            );
            self.note([finding(Note, text)]);
        }
        let failure = "most servers have not stored Consul's CA: all need auto_encrypt.allow_tls; look at their logs";
        timeout(IMPORT_TIMEOUT, importer.import(ca)).await.map_err(|_| failure.to_owned())
    }
}

fn convert_ca(found: Option<ConnectCa>, index: u64) -> Result<AgentCa, TakeoverFinding> {
    let ConnectCa { cluster_id, root, intermediates, signer, key } =
        found.ok_or_else(|| issuer_warning("its key is not in the snapshot, as with the Vault and AWS providers"))?;
    let signer = CertificateAndKey { certificate: signer, key };
    AgentCa::import(cluster_id, index, root, intermediates, signer).map_err(|error| match error {
        // Its advice is about files.
        AuthorityError::Ca(reason) => issuer_warning(&reason),
        other => issuer_warning(&other.to_string()),
    })
}

fn issuer_warning(reason: &str) -> TakeoverFinding {
    let text = format!(
        "Consul's CA cannot be imported: {reason}. Client agents with auto_encrypt serve no HTTPS before the switch, \
         and have another issuer after it. Set tls.https.cert_file and key_file on those that serve HTTPS, before you \
         send their clients to Tribune."
    );
    finding(Warning(TakeoverRisk::HttpsIssuer), text)
}

#[cfg(test)]
mod tests {
    use tribune_net::ca::{CaRequest, create_ca};

    use super::*;

    fn connect_ca(days: u32) -> ConnectCa {
        let CertificateAndKey { certificate, key } = create_ca(&CaRequest { days, ..CaRequest::default() }).unwrap();
        ConnectCa { root: certificate.clone(), signer: certificate, key, ..ConnectCa::default() }
    }

    #[test]
    fn an_unusable_ca_warns_of_another_issuer() {
        convert_ca(Some(connect_ca(365)), 1).unwrap();
        let mismatched = ConnectCa { key: connect_ca(365).key, ..connect_ca(365) };
        for (found, reason) in [(None, "Vault"), (Some(connect_ca(7)), "expire"), (Some(mismatched), "not match")] {
            let warning = convert_ca(found, 1).unwrap_err();
            assert_eq!(warning.severity, Warning(TakeoverRisk::HttpsIssuer));
            assert!(warning.text.contains(reason), "{}", warning.text);
        }
    }
}
