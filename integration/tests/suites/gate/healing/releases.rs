//! The releases of `shop`, whose traffic rule moves on while hosts are off, or are about to fail.
//!
//! All its instances are external and always healthy, so only the rule decides which one an answer has.

use anyhow::{Result, ensure};
use serde_json::json;
use tribune_integration::machine::Machine;
use tribune_integration::step::wait;

use super::fleet::Fleet;

/// The number of versions. A host would have to miss this many changes for an old rule to pass as the current one.
const VERSIONS: usize = 8;

impl Fleet {
    /// Registers an instance of each version, and sets the first rule.
    pub(super) fn add_versions(&mut self) {
        for version in 0..VERSIONS {
            let tag = format!("v{version}");
            let service = json!({"ID": tag, "Service": "shop", "Tags": [tag], "Address": address_of(version)});
            let registration = json!({"Node": "shop", "Address": address_of(0), "Service": service});
            wait("register shop", || self.operator().ok("PUT", "/v1/catalog/register", &registration).map(drop));
        }
        self.release_next_version();
    }

    /// Gives all traffic to the next version, and keeps the present one as a standby.
    pub(super) fn release_next_version(&mut self) {
        let previous = self.release;
        self.release = (previous + 1) % VERSIONS;
        let shares =
            json!([{"Tag": format!("v{previous}"), "Share": 0}, {"Tag": format!("v{}", self.release), "Share": 1}]);
        let rule = json!({"Kind": "service-traffic", "Name": "shop", "Shares": shares});
        wait("change the traffic rule", || self.operator().ok("PUT", "/v1/config", &rule).map(drop));
    }

    /// Checks that a host of any datacenter follows the last rule.
    pub(super) fn check_release(&self, host: &Machine) -> Result<()> {
        let found = host.with_token(&self.management_token).addresses("shop.service.dc1")?;
        let expected = [address_of(self.release)];
        ensure!(found == expected, "DNS on {} has {found:?} for shop instead of {expected:?}", host.name);
        Ok(())
    }
}

fn address_of(version: usize) -> String {
    format!("10.103.0.{}", version + 1)
}
