//! A throwaway CA and a certificate for each server. The CA key is never written to disk.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::Context;
use tribune_core::DatacenterName;
use tribune_net::ca::{self, CaRequest, CertificateHolder, CertificateRequest};

use super::plan::{DemoPlan, PlannedNode};

/// Validity period in days, long enough that no agent warns about expiry.
const DAYS: u32 = 90;

/// Creates a CA and a certificate for each server, and writes `ca.pem`, `<server>.pem` and `<server>-key.pem` into
/// `dir`.
pub(super) fn create(plan: &DemoPlan, dir: &Path) -> anyhow::Result<()> {
    let name = Some("Tribune demo CA".to_owned());
    let ca = ca::create_ca(&CaRequest { days: DAYS, common_name: name, ..CaRequest::default() })?;
    write_secret(&dir.join("ca.pem"), &ca.certificate)?;
    for PlannedNode { name, datacenter, .. } in &plan.nodes {
        let request = CertificateRequest {
            days: DAYS,
            node: Some(name.clone()),
            ..CertificateRequest::new(CertificateHolder::Server, DatacenterName::new(*datacenter)?, "consul")
        };
        let pem = ca::issue_certificate(&ca, &request)?;
        write_secret(&dir.join(format!("{name}.pem")), &pem.certificate)?;
        write_secret(&dir.join(format!("{name}-key.pem")), &pem.key)?;
    }
    Ok(())
}

/// Writes a file that only its owner can read.
fn write_secret(path: &Path, text: &str) -> anyhow::Result<()> {
    let written: io::Result<()> = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .and_then(|mut file| file.write_all(text.as_bytes()));
    written.with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::demo::plan::tests::plan;

    #[test]
    fn each_server_gets_its_own_certificate() {
        let dir = tempfile::tempdir().unwrap();
        create(&plan(3), dir.path()).unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        assert!(read("ca.pem").contains("BEGIN CERTIFICATE"));
        for name in ["dc1-1", "dc1-2", "dc1-3", "dc2-1"] {
            assert!(read(&format!("{name}.pem")).contains("BEGIN CERTIFICATE"));
        }
        assert_ne!(read("dc1-1-key.pem"), read("dc1-2-key.pem"));
    }
}
