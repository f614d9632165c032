//! Measures the data directory and its file system, without blocking a runtime.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;
use tribune_api::servers::DiskUsageBody;
use tribune_os::FileSystemSpace;

/// Timeout for a measurement. It is below the time for which another server waits for the result.
const MEASURE_TIMEOUT: Duration = Duration::from_millis(300);

/// Maximum number of directory entries to visit. A server creates a few hundred at most.
const ENTRIES_MAX: usize = 16_384;

/// The unit of a file's block count.
const BLOCK_BYTES: u64 = 512;

/// Allows one measurement at a time, so that a hung disk holds only one thread.
static MEASUREMENTS: Semaphore = Semaphore::const_new(1);

/// Returns the disk usage, or `None` if it cannot be measured in time.
pub(crate) async fn measure_disk_usage(data_dir: PathBuf) -> Option<DiskUsageBody> {
    let measuring = async {
        let permit = MEASUREMENTS.acquire().await.ok()?;
        let measure = move || {
            let _permit = permit;
            let space = FileSystemSpace::read(&data_dir).ok()?;
            Some(DiskUsageBody {
                data_bytes: directory_bytes(&data_dir)?,
                available_bytes: space.available_bytes,
                total_bytes: space.total_bytes,
            })
        };
        tokio::task::spawn_blocking(measure).await.ok()?
    };
    timeout(MEASURE_TIMEOUT, measuring).await.ok()?
}

/// Returns the allocated size of everything below a directory. Does not follow links, and skips entries that cannot be
/// read, such as `lost+found` or a snapshot that has just been deleted.
fn directory_bytes(root: &Path) -> Option<u64> {
    let mut directories = vec![root.to_owned()];
    let mut bytes = 0;
    let mut entries_left = ENTRIES_MAX;
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            entries_left = entries_left.checked_sub(1)?;
            let Ok(metadata) = entry.metadata() else { continue };
            bytes += metadata.blocks() * BLOCK_BYTES;
            directories.extend(metadata.is_dir().then(|| entry.path()));
        }
    }
    Some(bytes)
}
