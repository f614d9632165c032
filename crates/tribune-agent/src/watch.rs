//! Watches: a view of the registry, and what is run when it changes. The command line runs one (`tribune watch`), an
//! agent all those of its configuration (`watches`).

mod configured;
mod definition;
mod format;
mod http_handler;
mod subject;

pub(crate) use configured::ConfiguredWatches;
pub(crate) use definition::{WatchDefinition, WatchHandler};
pub use format::WatchFormat;
pub(crate) use http_handler::HttpWatchHandler;
pub use subject::{RawQuery, WatchSubject};
