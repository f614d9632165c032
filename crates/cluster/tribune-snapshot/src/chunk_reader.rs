//! Reads a sequence of chunks, such as those of an HTTP body, as one stream.

use std::io::{self, Cursor, Read};

/// A reader that takes the next chunk from an iterator, which may block, when it has used up the last.
#[derive(Debug)]
pub struct ArchiveChunkReader<I, C> {
    chunks: I,
    current: Cursor<C>,
}

impl<I, C: Default> ArchiveChunkReader<I, C> {
    /// Creates a reader that ends with `chunks`, and fails with their errors.
    pub fn new(chunks: I) -> Self {
        Self { chunks, current: Cursor::default() }
    }
}

impl<I: Iterator<Item = io::Result<C>>, C: AsRef<[u8]>> Read for ArchiveChunkReader<I, C> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.current.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            let Some(chunk) = self.chunks.next() else { return Ok(0) };
            self.current = Cursor::new(chunk?);
        }
    }
}
