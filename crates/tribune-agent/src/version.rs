//! The version of this build, and the Consul version that it emulates.

/// Tribune's version.
pub const TRIBUNE: &str = env!("CARGO_PKG_VERSION");

/// The Consul version whose interfaces Tribune implements. Clients use it for feature detection, so the API and gossip
/// tags report it. Human-readable output shows [`TRIBUNE`]. It is the version that the tests compare with.
pub const CONSUL: &str = "1.21.4";

/// Time of the last source change in seconds since the Unix epoch, if set at build time (`SOURCE_DATE_EPOCH`).
pub const SOURCE_DATE: Option<&str> = option_env!("SOURCE_DATE_EPOCH");

/// Source revision, if set at build time (`TRIBUNE_REVISION`).
pub const REVISION: &str = match option_env!("TRIBUNE_REVISION") {
    Some(revision) => revision,
    None => "",
};
