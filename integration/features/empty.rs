//! The target that Cargo requires of every package. It is never built. `Cargo.toml` explains this package.
