//! Low scheduling priority for background threads.

/// The `nice` value of background threads, so that other work takes precedence.
#[cfg(target_os = "linux")]
const NICENESS: i32 = 10;

/// Permanently lowers the current thread's priority, on systems with per-thread priorities.
pub fn lower_thread_priority() {
    // Lowering it needs no privilege, so it does not fail.
    #[cfg(target_os = "linux")]
    let _ = rustix::process::setpriority_process(None, NICENESS);
}
