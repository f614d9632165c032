//! Backups of an enrolled datacenter: the encrypted file, its secret, and the state that a restore leaves for the
//! server. `tribune init -restore` sets up the host in `setup/host/restore.rs`.

pub(crate) mod backup_file;
pub(crate) mod backup_secret;
mod backup_source;
pub(crate) mod restored_state;
mod segments;

pub use backup_file::{BackupManifest, DatacenterBackup};
pub use backup_secret::{
    BackupSecret, generate_backup_secret, read_backup_secret, read_backup_secrets, read_secret_file,
};
pub use backup_source::BackupSource;
pub use segments::SegmentWriter;
