//! Watches, which run a handler when a view of the registry changes. `tribune watch` runs one, and an agent runs all
//! that are in its configuration (`watches`).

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
