//! Validation of datacenter and domain names. Both appear in DNS names, certificates and file names, so the rules are
//! stricter than for other names.

use tribune_core::DatacenterName;
use tribune_core::federation::ALL_DATACENTERS;

/// Maximum length of a domain, leaving room for the names under it.
const DOMAIN_BYTES_MAX: usize = 200;

/// Maximum length of a DNS label.
const LABEL_BYTES_MAX: usize = 63;

/// Parses and lowercases a datacenter name. The error is meant to follow the name of the key or flag.
pub fn parse_datacenter(text: &str) -> Result<DatacenterName, String> {
    let name = text.to_lowercase();
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_' || c == '-';
    if name.is_empty() || !name.chars().all(is_plain) {
        return Err(format!("must consist of a-z, 0-9, _ and -, not {text:?}"));
    }
    if name == ALL_DATACENTERS {
        return Err(format!("cannot be {ALL_DATACENTERS}, which selects all datacenters in queries"));
    }
    DatacenterName::new(name).map_err(|error| error.to_string())
}

/// Parses and lowercases a DNS domain, removing the trailing dot. The error is meant to follow the name of the key or
/// flag.
pub fn parse_domain(text: &str) -> Result<String, String> {
    let domain = text.trim_end_matches('.').to_ascii_lowercase();
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
    };
    if !domain.split('.').all(is_label) || domain.len() > DOMAIN_BYTES_MAX {
        return Err(format!("must be a DNS domain such as \"consul.\", not {text:?}"));
    }
    Ok(domain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datacenters_are_plain_and_in_lower_case() {
        assert_eq!(parse_datacenter("DC_1-a").map(|it| it.to_string()), Ok("dc_1-a".to_owned()));
        for text in ["", "d c", "dc.1", "dc/1", "dcé"] {
            assert!(parse_datacenter(text).is_err_and(|reason| reason.starts_with("must consist of")), "{text}");
        }
        assert!(parse_datacenter(&"d".repeat(2000)).is_err());
    }

    #[test]
    fn domains_are_made_of_labels() {
        assert_eq!(parse_domain("Consul."), Ok("consul".to_owned()));
        assert_eq!(parse_domain("internal.example_1"), Ok("internal.example_1".to_owned()));
        let long = format!("{}.x", "a".repeat(64));
        for text in ["", ".", "a b", "a..b", ".consul", "../consul", "a/b", long.as_str(), &"a.".repeat(150)] {
            assert!(parse_domain(text).is_err_and(|reason| reason.starts_with("must be a DNS domain")), "{text}");
        }
    }
}
