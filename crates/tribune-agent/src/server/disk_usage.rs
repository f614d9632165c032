//! Measures the data directory and its file system, without blocking a runtime.

use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;
use tribune_api::servers::DiskUsageBody;
use tribune_os::{FileSystemSpace, directory_bytes};

/// Timeout for a measurement. It is below the time for which another server waits for the result.
const MEASURE_TIMEOUT: Duration = Duration::from_millis(300);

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
