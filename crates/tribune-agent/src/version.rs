//! Which build this is, and which Consul it takes the place of.

/// Version of this program.
pub const TRIBUNE: &str = env!("CARGO_PKG_VERSION");

/// The Consul whose interfaces this program offers. Clients decide by this number what they may ask for, so it is
/// what the API and the members say; people are shown [`TRIBUNE`].
pub const CONSUL: &str = "1.8.7";

/// When the source was last changed, in seconds since 1970, when the build was told (`SOURCE_DATE_EPOCH`).
pub const SOURCE_DATE: Option<&str> = option_env!("SOURCE_DATE_EPOCH");

/// Revision of the source, when the build was told (`TRIBUNE_REVISION`).
pub const REVISION: &str = match option_env!("TRIBUNE_REVISION") {
    Some(revision) => revision,
    None => "",
};
