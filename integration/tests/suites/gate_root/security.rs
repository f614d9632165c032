//! End-to-end security regression tests. Each attack once succeeded, and its test fails without the fix.

mod revocation;
mod small_disk;
