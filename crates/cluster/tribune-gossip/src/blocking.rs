//! Decrypts and decodes large messages off the async runtime, which is shared with Raft.

/// Messages up to this size are processed inline, because a thread handoff would take longer.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// Runs work whose cost grows with the message size. Returns `None` if the runtime is shutting down.
pub(crate) async fn run_off_runtime<T, F>(bytes: usize, work: F) -> Option<T>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    if bytes <= INLINE_BYTES_MAX {
        return Some(work());
    }
    tokio::task::spawn_blocking(work).await.ok()
}
