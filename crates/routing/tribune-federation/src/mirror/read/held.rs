//! Reads of whatever a copy holds, for a response that its source is about to confirm. They neither wait nor count as a
//! use, so that forwarded requests cause no traffic of the feed.

use std::sync::Arc;

use tokio::time::Instant;

use super::{CopySelector, MirrorQuery};
use crate::mirror::CatalogMirror;
use crate::mirror::datacenter::{MirrorLookup, MirrorReadMode, MirrorReadPurpose};
use crate::mirror::failure::MirrorReadError;
use crate::mirror::permissions::require_read;
use crate::mirror::slice::cached_topic;

impl CatalogMirror {
    /// Returns a handle to the same cache whose stale reads return what it holds now, or fail.
    #[must_use]
    pub fn for_delta_bases(&self) -> Self {
        Self(Arc::clone(&self.0), MirrorReadPurpose::DeltaBase)
    }

    pub(super) fn read_held<T>(
        &self,
        MirrorQuery { datacenter, topic, caller, .. }: MirrorQuery<'_>,
        select: CopySelector<'_, T>,
    ) -> Result<T, MirrorReadError> {
        let datacenters = self.0.datacenters.lock();
        let mirror = &datacenters.get(datacenter).ok_or(MirrorReadError::LeftToSource)?.mirror;
        let reader = self.reader_of(datacenter, mirror, topic, caller)?;
        if require_read(&reader.authority, topic).is_err() {
            return Err(MirrorReadError::LeftToSource);
        }
        match mirror.look_up(cached_topic(topic), MirrorReadMode::Overview, Instant::now()) {
            MirrorLookup::Found(age) => select(mirror.copy(), &reader, age),
            _ => Err(MirrorReadError::LeftToSource),
        }
    }
}
