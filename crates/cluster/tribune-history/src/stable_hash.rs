//! Name hashes that are persisted and must be identical in every version.

/// Returns the 64-bit FNV-1a hash with a final mixing step. `of` is a tag that separates kinds of names.
pub(crate) fn stable_hash(of: u8, name: &str) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    let hash = name.bytes().fold(step(0xcbf2_9ce4_8422_2325, of), step);
    let hash = (hash ^ (hash >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash ^ (hash >> 33)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_is_stable() {
        assert_eq!(stable_hash(b'n', "web-1"), stable_hash(b'n', "web-1"));
        assert_ne!(stable_hash(b'n', "web-1"), stable_hash(b's', "web-1"));
        assert_eq!(stable_hash(b'n', "a"), EXPECTED);
    }

    /// Changing this value invalidates existing files.
    const EXPECTED: u64 = 0x0a15_fd7f_ea8e_1fe8;
}
