//! Numbers, such as ports, that no other test process on this machine uses.
//!
//! cargo-nextest runs each test in its own process, so a counter is not enough. Neither is a check that a port is free,
//! because it also is while its node restarts. A process therefore reserves a block of numbers by binding an abstract
//! Unix socket that is named after the block. The kernel releases the name when the process exits, even after a crash.
//! Other systems than Linux have no such sockets, so a locked file takes their place.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;

/// Numbers that are reserved together, because each reservation takes a file descriptor.
const BLOCK_SIZE: u32 = 64;
/// Blocks that a process holds before it releases its oldest, so that a long run does not exhaust the range.
const BLOCKS_HELD_MAX: usize = 256;

/// This process's share of a range of numbers.
pub(crate) struct ReservedNumbers<'a> {
    /// Identifies the range among processes.
    name: &'a str,
    range: Range<u32>,
    blocks_tried: u32,
    reservations: VecDeque<OwnedFd>,
    /// The rest of the newest block.
    unused: Range<u32>,
}

impl<'a> ReservedNumbers<'a> {
    pub(crate) const fn new(name: &'a str, range: Range<u32>) -> Self {
        Self { name, range, blocks_tried: 0, reservations: VecDeque::new(), unused: 0..0 }
    }

    /// Returns an unused number. Fails if all blocks are reserved.
    pub(crate) fn take(&mut self) -> io::Result<u32> {
        loop {
            match self.unused.next() {
                Some(number) => return Ok(number),
                None => self.unused = self.reserve_block()?,
            }
        }
    }

    fn reserve_block(&mut self) -> io::Result<Range<u32>> {
        if self.reservations.len() == BLOCKS_HELD_MAX {
            self.reservations.pop_front();
        }

        let blocks = (self.range.end - self.range.start) / BLOCK_SIZE;
        for _ in 0..blocks {
            // Starting at the process ID makes it rare to get the numbers of a test that has just ended.
            let block = (std::process::id() + self.blocks_tried) % blocks;
            self.blocks_tried += 1;
            let first = self.range.start + block * BLOCK_SIZE;
            if let Some(reservation) = reserve_name(&format!("tribune-test-{}-{first}", self.name))? {
                self.reservations.push_back(reservation);
                return Ok(first..first + BLOCK_SIZE);
            }
        }
        Err(io::Error::other(format!("tests have reserved all {}", self.name)))
    }
}

/// Holds a name for as long as the result is open. Returns `None` if another holder has it.
#[cfg(target_os = "linux")]
fn reserve_name(name: &str) -> io::Result<Option<OwnedFd>> {
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    match UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?) {
        Ok(socket) => Ok(Some(socket.into())),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(None),
        Err(error) => Err(error),
    }
}

/// Holds a name for as long as the result is open. Returns `None` if another holder has it.
#[cfg(not(target_os = "linux"))]
fn reserve_name(name: &str) -> io::Result<Option<OwnedFd>> {
    use std::fs::{File, TryLockError};

    // The file stays, because a process that had opened it before its removal would hold a second lock.
    let file = File::create(std::env::temp_dir().join(name))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file.into())),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_holders_share_a_range_without_overlap() {
        let name = format!("numbers-of-{}", std::process::id());
        let range = 1000..1000 + 4 * BLOCK_SIZE;
        let mut one = ReservedNumbers::new(&name, range.clone());
        let mut other = ReservedNumbers::new(&name, range.clone());
        let mut taken = Vec::new();
        for _ in 0..2 * BLOCK_SIZE {
            taken.extend([one.take().unwrap(), other.take().unwrap()]);
        }

        taken.sort_unstable();
        assert_eq!(taken, Vec::from_iter(range));
        assert!(one.take().is_err());
    }
}
