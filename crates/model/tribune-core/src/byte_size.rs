//! Formats a number of bytes for people.

/// The units, largest first.
pub const BYTE_UNITS: [(&str, u64); 4] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("B", 1)];

/// Formats a size with a binary unit and at most one decimal, such as `1.5 KiB`.
pub fn format_bytes(bytes: u64) -> String {
    let (name, unit) = BYTE_UNITS.into_iter().find(|(_, unit)| bytes >= *unit).unwrap_or(("B", 1));
    format!("{} {name}", (bytes as f64 / unit as f64 * 10.0).round() / 10.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_the_largest_unit_that_fits() {
        assert_eq!([0, 1536, 256 << 20].map(format_bytes), ["0 B", "1.5 KiB", "256 MiB"]);
    }
}
