//! The long comparisons of entry points. `.ci/suite entry-points` runs them.

mod battery;
pub(crate) mod matrix;
