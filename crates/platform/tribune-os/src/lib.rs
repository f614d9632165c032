//! Everything that depends on the operating system. All functions block.
//!
//! Servers run on Linux, and macOS is for development. Most subjects therefore have two implementations: one for Linux,
//! and a portable one. The portable one is compiled on Linux too, where the tests compare the two.
//!
//! What cannot be determined is an error or `None`, never a default, so that each caller chooses its own safe side.

mod datagram;
mod disk;
mod files;
mod host;
mod input;
mod network;
mod other_process;
mod process;
mod process_tree;
mod service;

pub use datagram::{BALANCES_DATAGRAM_SOCKETS, DatagramInbox, DatagramOutbox, DatagramPath, prepare_datagram_socket};
pub use disk::{FileSystemSpace, directory_bytes};
pub use files::{
    DEFAULT_MODE, PRIVATE_MODE, PendingFile, TEMPORARY_EXTENSION, rename_durably, replace_file, replace_file_unsynced,
    sync_directory,
};
pub use host::{HostMemory, boot_id, host_uptime, kernel_version, processor_models};
pub use input::{
    DOCUMENT_BYTES_MAX, PEM_FILE_BYTES_MAX, SECRET_FILE_BYTES_MAX, decode_text, open_input, read_bytes, read_text,
    read_text_file,
};
pub use network::{
    EstablishedConnection, Ipv6AddressState, default_interface, established_connections, ipv6_address_states,
    set_unacknowledged_timeout,
};
pub use other_process::StartedProcess;
pub use process::{ProcessUsage, is_signal_ignored, lower_thread_priority, memory_limit, raise_open_file_limit};
pub use process_tree::{end_with_parent, is_or_descends_from, peer_process};
pub use service::{is_systemd_service, notify_systemd};

/// Chooses between two implementations that both compile everywhere.
const IS_LINUX: bool = cfg!(target_os = "linux");
