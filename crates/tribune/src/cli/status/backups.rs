//! What `tribune status` says about backups. Only root and the agent's user on a server can see them.

use jiff::{SignedDuration, Timestamp};
use tribune_agent::backup::BackupStatus;

use super::problem::Problem;

/// The age at which a backup is overdue. It allows for a daily schedule.
const AGE_MAX: SignedDuration = SignedDuration::from_hours(48);

const RUN_JOB: &str = "Run `sudo systemctl start tribune-backup` or your own backup job";

pub(super) fn backup_line(status: &BackupStatus) -> String {
    match status.saved {
        Some(saved) => format!("\n  Last backup on this server: {saved:.0}\n"),
        None => format!("\n  No backup on this server yet.\n  {RUN_JOB}.\n"),
    }
}

pub(super) fn outdated_backup(status: &BackupStatus, now: Timestamp) -> Option<Problem> {
    let what = if status.has_old_ca {
        "This server's last backup has a CA that was replaced since. Hosts would reject a server that is restored from \
         it."
    } else if now.duration_since(status.unsaved_since) > AGE_MAX {
        "This server has saved no backup for over two days; see `journalctl -u tribune-backup`."
    } else {
        return None;
    };
    let next = format!("{RUN_JOB} here, and copy the result to another site.");
    Some(Problem { what: what.to_owned(), next })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_is_outdated_after_two_days_or_a_rotation() {
        let saved = Timestamp::UNIX_EPOCH;
        for (hours, has_old_ca, is_outdated) in [(47, false, false), (49, false, true), (0, true, true)] {
            let status = BackupStatus { saved: Some(saved), unsaved_since: saved, has_old_ca };
            assert_eq!(outdated_backup(&status, saved + SignedDuration::from_hours(hours)).is_some(), is_outdated);
        }
    }
}
