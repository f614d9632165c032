//! Atomic and durable replacement of files. All functions block.
//!
//! [`replace_file`] writes a small file in a directory that the process owns, and [`PendingFile`] one in a directory
//! that the user has chosen. Callers that build a large file themselves finish it with [`rename_durably`].

mod replace;

pub use replace::{
    DEFAULT_MODE, PRIVATE_MODE, PendingFile, TEMPORARY_EXTENSION, rename_durably, replace_file, replace_file_unsynced,
};
