//! The change history of a datacenter, retained on each server for a few days for operators and streaming clients.
//!
//! The state machine submits the changes of each applied batch without blocking, and a dedicated thread appends them to
//! files. Readers use an immutable timeline and read older files themselves.
//!
//! ```text
//!   state machine ─▶ BatchQueue ─▶ Recorder ─▶ segment files          History::read_*
//!                    bounded          └──────▶ Timeline (published) ─────┘   └─ older segments, by their summaries
//! ```
//!
//! Each change has a [`HistoryCursor`] derived from the log alone, so a client that resumes on another server sees no
//! omissions or duplicates. If a server missed changes, because it installed a snapshot or could not keep up, its
//! history has a gap and earlier cursors are rejected.

mod cursor;
mod stable_hash;

mod record;
mod record_encoding;

mod bloom_filter;
mod segment;
mod segment_file;
mod segment_index;

mod status_times;

mod timeline;

mod purge;

mod batch_queue;
mod recorder;

mod outages;

mod filter;
mod page;

mod history;

pub use batch_queue::{AppliedChanges, AppliedEntry};
pub use cursor::{HistoryCursor, InvalidCursor};
pub use filter::{AuthorSelection, HistoryFilter};
pub use history::{History, HistoryConfig};
pub use outages::OutageStart;
pub use page::{HistoryPage, HistoryReadError, PastChange, PastEvent};
pub use status_times::StatusSince;
