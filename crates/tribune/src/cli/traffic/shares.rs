//! Turns the `TAG=SHARE` arguments into a configuration entry.

use anyhow::{Context as _, anyhow, bail, ensure};
use serde_json::{Value, json};
use tribune_api::config_entry::ConfigEntryDocument;
use tribune_core::config_entry::ConfigKind;

const EXAMPLE: &str = "tribune traffic set SERVICE blue=90 green=10";

/// Returns the entry, which has passed the checks that the servers apply.
pub(super) fn parse_rule(service: &str, words: &[String]) -> anyhow::Result<Value> {
    ensure!(!service.contains('='), "The service must come before the shares: {EXAMPLE}");
    ensure!(!words.is_empty(), "Give each tag a share: {EXAMPLE}\nTo remove a rule: tribune traffic remove SERVICE");
    let shares = words.iter().map(|word| parse_share(word)).collect::<anyhow::Result<Vec<_>>>()?;

    let sum: u32 = shares.iter().map(|(_, share)| u32::from(*share)).sum();
    if sum != 100 && words.iter().any(|word| word.ends_with('%')) {
        bail!("The percentages add up to {sum}, not to 100. Name every tag that should get traffic: {EXAMPLE}");
    }
    // This is how somebody would ask for a canary who expects the other instances to keep the rest.
    if let [(tag, share @ 2..100)] = shares[..] {
        bail!(
            "As the only tag, {tag} would get all traffic, not {share}%. Name the tags for the rest too, or write \
             {tag}=100."
        );
    }

    let shares: Vec<Value> = shares.iter().map(|(tag, share)| json!({"Tag": tag, "Share": share})).collect();
    let entry = json!({"Kind": ConfigKind::ServiceTraffic.as_str(), "Name": service, "Shares": shares});
    let checked =
        ConfigEntryDocument::from_body(entry.to_string().as_bytes()).and_then(ConfigEntryDocument::into_entry);
    checked.map_err(|error| anyhow!("{}", error.message))?;
    Ok(entry)
}

/// A tag may contain `=`, as in `version=2=90`.
fn parse_share(word: &str) -> anyhow::Result<(&str, u16)> {
    ensure!(!word.starts_with('-'), "{word} must come before the service name");
    let (tag, share) = word.rsplit_once('=').with_context(|| format!("{word:?} is not TAG=SHARE, as in: {EXAMPLE}"))?;
    let is_list = tag.contains('=') && tag.contains([',', ' ']);
    ensure!(!is_list, "{word:?} has several shares. Make each an argument of its own: {EXAMPLE}");
    let Ok(share) = share.strip_suffix('%').unwrap_or(share).parse() else {
        bail!(
            "The share in {word:?} must be a whole number from 0 to 65535. Only the ratio counts, so 995 and 5 give \
             half a percent."
        );
    };
    Ok((tag, share))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> anyhow::Result<Value> {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        parse_rule(&words[0], &words[1..])
    }

    #[test]
    fn shares_are_numbers_or_percentages() {
        let expected = json!([{"Tag": "v=1", "Share": 90}, {"Tag": "green", "Share": 10}]);
        for line in ["web v=1=90 green=10", "web v=1=90% green=10%"] {
            assert_eq!(parse(line).unwrap()["Shares"], expected);
        }
        assert!(parse("web blue=100").is_ok() && parse("web blue=3 green=1").is_ok());
    }

    #[test]
    fn invalid_and_misleading_shares_are_refused() {
        for (line, reason) in [
            ("web", "Give each tag a share"),
            ("blue=90 green=10", "service must come before"),
            ("web blue", "is not TAG=SHARE"),
            ("web blue=-1 green=1", "whole number"),
            ("web blue=0.5 green=1", "whole number"),
            ("web blue=65536", "whole number"),
            ("web blue=90% green=20%", "add up to 110"),
            ("web green=10", "would get all traffic"),
            ("web blue=90,green=10", "several shares"),
            ("web blue=100 -datacenter=dc2", "must come before the service name"),
            ("web blue=90 Blue=10", "once"),
            ("web blue=0 green=0", "above 0"),
            ("web =100", "Tag"),
        ] {
            let error = parse(line).unwrap_err().to_string();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }
}
