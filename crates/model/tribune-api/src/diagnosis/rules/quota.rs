//! The rule about a state that approaches its quota.

use std::cmp::Reverse;

use tribune_core::format_bytes;

use super::Diagnosis;
use crate::diagnosis::ProblemKind as Kind;
use crate::diagnosis::wording::list_names;
use crate::state_size::{NamedSizeBody, StateSizeBody};

/// The percentage of the quota from which writes count as refused. The last that fit leave a little room.
const FULL_PERCENT: u64 = 99;

/// A part, a prefix or a service is named if it takes at least the state divided by this.
const NAMED_DIVISOR: u64 = 50;

/// Maximum number of characters of a prefix that are shown.
const NAME_CHARS_MAX: usize = 80;

impl Diagnosis<'_> {
    pub(super) fn check_quota(&mut self) {
        let status = self.status;
        let Some(usage) = &status.quota else { return };
        if !usage.is_high() {
            return;
        }

        let datacenter = &status.datacenter;
        let quota = usage.quota();
        let is_full = usage.percent() >= FULL_PERCENT;
        let size = format_bytes(usage.state_bytes);
        let mut what = format!("The state of {datacenter} takes {size}, {}% of its quota of {quota}.", usage.percent());
        what +=
            if is_full { " Writes that add data are refused." } else { " At 100%, writes that add data are refused." };
        let next = match &usage.contents {
            Some(contents) => {
                what += &describe_contents(contents);
                format!("Delete what is not needed, or {}.", quota.remedy())
            }
            None => format!("Run `tribune status` to see what takes the space. Delete some, or {}.", quota.remedy()),
        };
        if is_full {
            self.fault(Kind::StateQuota, datacenter, &what, &next);
        } else {
            self.warn(Kind::StateQuota, datacenter, &what, &next);
        }
    }
}

/// Returns a sentence for each large part, largest first.
fn describe_contents(contents: &StateSizeBody) -> String {
    let bytes_min = contents.bytes / NAMED_DIVISOR;
    let mut parts = [
        ("Keys take", contents.key_bytes, contents.prefixes.as_slice()),
        ("The catalog takes", contents.catalog_bytes, contents.services.as_slice()),
        ("Sessions take", contents.session_bytes, &[]),
        ("Tokens and other ACL objects take", contents.acl_bytes, &[]),
        ("Prepared queries and configuration entries take", contents.other_bytes, &[]),
    ];
    parts.sort_by_key(|(_, bytes, _)| Reverse(*bytes));

    let mut text = String::new();
    for (subject, bytes, largest) in parts {
        if bytes < bytes_min {
            break;
        }
        text += &format!(" {subject} {}", format_bytes(bytes));
        if !largest.is_empty() {
            // The largest is named even among many equal ones.
            let count = largest.partition_point(|named| named.bytes >= bytes_min).max(1);
            text += &format!(", above all {}", list_names(largest[..count].iter().map(describe_named).collect()));
        }
        text.push('.');
    }
    text
}

fn describe_named(NamedSizeBody { name, bytes }: &NamedSizeBody) -> String {
    let size = format_bytes(*bytes);
    if name.is_empty() {
        return format!("those without a slash ({size})");
    }
    match name.char_indices().nth(NAME_CHARS_MAX) {
        Some((end, _)) => format!("{}… ({size})", &name[..end]),
        None => format!("{name} ({size})"),
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use tribune_core::quota::QuotaSource;

    use super::*;
    use crate::diagnosis::{ClusterStatus, Problem, QuotaStatus, diagnose};

    const MIB: u64 = 1 << 20;

    fn problem_at(state_bytes: u64) -> Option<Problem> {
        let named = |name: &str, bytes| NamedSizeBody { name: name.to_owned(), bytes };
        let contents = StateSizeBody {
            bytes: state_bytes,
            key_bytes: 70 * MIB,
            catalog_bytes: 10 * MIB,
            session_bytes: 1,
            prefixes: vec![named("app/\u{1b}logs/", 60 * MIB), named("", 9 * MIB), named("small/", 1)],
            services: vec![named("web", MIB), named("db", MIB)],
            ..StateSizeBody::default()
        };
        let quota = QuotaStatus {
            state_bytes,
            quota_bytes: 100 * MIB,
            server: "s2".to_owned(),
            source: QuotaSource::Memory,
            contents: Some(contents),
        };
        let status = ClusterStatus { datacenter: "dc1".to_owned(), quota: Some(quota), ..ClusterStatus::default() };
        diagnose(&status, Timestamp::UNIX_EPOCH).into_iter().find(|problem| problem.kind == Kind::StateQuota)
    }

    #[test]
    fn the_state_is_a_warning_at_80_percent_and_a_fault_at_its_quota() {
        assert!(problem_at(79 * MIB).is_none());
        assert!(problem_at(100 * MIB).unwrap().is_critical());

        let warning = problem_at(80 * MIB).unwrap();
        assert!(!warning.is_critical());
        assert_eq!(
            warning.what,
            "The state of dc1 takes 80 MiB, 80% of its quota of 100 MiB, set by the memory of s2. At 100%, writes that \
             add data are refused. Keys take 70 MiB, above all app/ logs/ (60 MiB), those without a slash (9 MiB). The \
             catalog takes 10 MiB, above all web (1 MiB)."
        );
        assert!(warning.next.contains("give s2 more memory") && warning.next.contains("limits.state_max_bytes"));
    }
}
