//! The layout of one sector of the journal.
//!
//! ```text
//!   checksum (4) │ generation (8) │ first sector of the record (4) │ payload (496)
//! ```
//!
//! A disk writes a sector completely or not at all, and every sector of the file carries a checksum from the moment the
//! file is created. So an interrupted write leaves only valid sectors, some of them old, and an invalid sector is
//! always damage.

/// The unit that a disk writes atomically.
pub(super) const SECTOR_BYTES: usize = 512;

/// Bytes of a record that fit into one sector.
pub(super) const PAYLOAD_BYTES: usize = SECTOR_BYTES - size_of::<u32>() - size_of::<u64>() - size_of::<u32>();

/// The record that a sector belongs to. The default marks the header and sectors that were never used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct RecordId {
    pub(super) generation: u64,
    pub(super) first_sector: u32,
}

/// A sector with a valid checksum.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sector<'a> {
    pub(super) record: RecordId,
    /// At most [`PAYLOAD_BYTES`]. It is padded with zeros when it is encoded.
    pub(super) payload: &'a [u8],
}

impl<'a> Sector<'a> {
    /// Appends the encoded sector to `out`. It is valid only at `position`, counted in sectors.
    pub(super) fn encode(&self, position: usize, out: &mut Vec<u8>) {
        let start = out.len();
        out.extend(0u32.to_le_bytes());
        out.extend(self.record.generation.to_le_bytes());
        out.extend(self.record.first_sector.to_le_bytes());
        out.extend_from_slice(self.payload);
        out.resize(start + SECTOR_BYTES, 0);
        let (stored, content) = out[start..].split_at_mut(size_of::<u32>());
        stored.copy_from_slice(&checksum(position, content).to_le_bytes());
    }

    /// Decodes the sector at `position`. Returns `None` if it is damaged.
    pub(super) fn decode(position: usize, bytes: &'a [u8]) -> Option<Self> {
        let (stored, content) = bytes.split_first_chunk()?;
        let (generation, rest) = content.split_first_chunk()?;
        let (first_sector, payload) = rest.split_first_chunk()?;
        let record =
            RecordId { generation: u64::from_le_bytes(*generation), first_sector: u32::from_le_bytes(*first_sector) };
        let is_valid = bytes.len() == SECTOR_BYTES && u32::from_le_bytes(*stored) == checksum(position, content);
        is_valid.then_some(Self { record, payload })
    }
}

/// Covers the position too, so that a misdirected write is detected.
fn checksum(position: usize, content: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&(position as u64).to_le_bytes());
    hasher.update(content);
    hasher.finalize()
}
