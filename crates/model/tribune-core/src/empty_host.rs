//! Addresses without a host, such as `:8500`, which Go programs take to mean the local host.

use std::borrow::Cow;

/// Inserts the loopback address into a `host:port` or URL whose host is empty. Returns anything else unchanged.
pub fn fill_empty_host(address: &str) -> Cow<'_, str> {
    let is_scheme = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphabetic());
    let rest = address.split_once("://").filter(|(scheme, _)| is_scheme(scheme)).map_or(address, |(_, rest)| rest);
    let authority = rest.split(['/', '?']).next().unwrap_or_default();
    match authority.strip_prefix(':').map(str::parse::<u16>) {
        Some(Ok(_)) => format!("{}127.0.0.1{rest}", &address[..address.len() - rest.len()]).into(),
        Some(Err(_)) | None => address.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_empty_host_is_filled() {
        assert_eq!(fill_empty_host(":80"), "127.0.0.1:80");
        assert_eq!(fill_empty_host(":80/service"), "127.0.0.1:80/service");
        assert_eq!(fill_empty_host("https://:80/a?b=http://:1"), "https://127.0.0.1:80/a?b=http://:1");
        for address in ["", ":", "::1", "[::1]:80", "web:80", "http://:1@web/", "web:80/a://:1"] {
            assert_eq!(fill_empty_host(address), address);
        }
    }
}
