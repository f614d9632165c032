//! P-521 keys are unsupported, and every command that is given one reports that.

use std::fs;
use std::process::Command;

/// The private key whose value is 1.
const KEY: &str = "\
-----BEGIN EC PRIVATE KEY-----
MFACAQEEQgAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA
AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAaAHBgUrgQQAIw==
-----END EC PRIVATE KEY-----
";

/// A self-signed CA certificate.
const AUTHORITY: &str = "\
-----BEGIN CERTIFICATE-----
MIIB/zCCAWCgAwIBAgIUU/aV/k9NfC2UaiftTz7Exe9hp4AwCgYIKoZIzj0EAwIw
EDEOMAwGA1UEAwwFUC01MjEwIBcNMjYxMjI5MTEyMjUxWhgPMjEyNjEyMDUxMTIy
NTFaMBAxDjAMBgNVBAMMBVAtNTIxMIGbMBAGByqGSM49AgEGBSuBBAAjA4GGAAQB
3n/74imI+SryDM8MpPzz9zUAllfbNO6X60nfhXjOxfY3/NY/sLdeFUPp9pw1Ge2K
J4ooKGtaq/LKY9Ouz50jlcEAYgbwj7lEAUfCr0w8MPgeG0dLw1xkRTiZQyPH3t5D
B0YPcu1JDFgiikOFg5sVncrP6MFPyQYtFiN7uMrl7k45/xijUzBRMB0GA1UdDgQW
BBRnvnRZ605+XNVL6lYC1Z405DOGozAfBgNVHSMEGDAWgBRnvnRZ605+XNVL6lYC
1Z405DOGozAPBgNVHRMBAf8EBTADAQH/MAoGCCqGSM49BAMCA4GMADCBiAJCAPNs
Kq/OZoJXEIMIH3z7Gm1a/RfwThZSbcL8WcAezCTcc4bGSjKoOI+GW0nCGUwFSwA5
hK7GqFdBwPYSlP7oUmJXAkIB/kzm3oKYn3CNEaaEB3kI3fGEqjf+NCoe2phZlmaQ
DrORCt8rHO2Og+2xx/A0ei/hY9r0WzoyN46rHaJvwkgS960=
-----END CERTIFICATE-----
";

#[test]
fn errors_name_the_curve() {
    let dir = tempfile::tempdir().unwrap();
    let agent = "data_dir = \"data\" bind_addr = \"127.0.0.1\"";
    for (name, text) in [
        ("key.pem", KEY),
        ("ca.pem", AUTHORITY),
        ("key.hcl", &format!("{agent} cert_file = \"ca.pem\" key_file = \"key.pem\"")),
        ("ca.hcl", &format!("{agent} ca_file = \"ca.pem\"")),
    ] {
        fs::write(dir.path().join(name), text).unwrap();
    }
    for line in [
        "validate key.hcl",
        "validate ca.hcl",
        "tls cert create -server -ca=ca.pem -key=key.pem",
        "members -http-addr=https://127.0.0.1:1 -ca-file=ca.pem",
        "members -http-addr=https://127.0.0.1:1 -client-cert=ca.pem -client-key=key.pem",
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tribune"));
        let output = command.args(line.split(' ')).current_dir(dir.path()).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!output.status.success() && printed.contains("P-521 keys are not supported"), "{line}: {printed}");
    }
}
