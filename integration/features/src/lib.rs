//! Lets `cargo test --workspace` reuse what `cargo run` has compiled. The crate has a manifest and no code.
//!
//! Cargo compiles a dependency with the features that the selected packages ask for. The tests ask for more than the
//! binary does, such as tokio's paused clock, so Cargo would compile tokio and everything above it a second time. This
//! package asks for the same features and is a default member of the workspace, so both commands resolve them alike.
//!
//! Nothing depends on it. A build with `-p tribune`, which is how the packages are built, has none of these features.
//! `integration/tests/it/features.rs` checks both properties, and names any feature that is missing here.
