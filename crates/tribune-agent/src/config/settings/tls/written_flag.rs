//! A boolean TLS option that the operator has set. An option that is not set has no `WrittenFlag`, because for the
//! `verify_*` keys that differs from both values.

/// The value of a boolean option, with the key that set it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct WrittenFlag {
    /// The full path of the key, such as `tls.defaults.verify_incoming`, for diagnostics.
    pub(super) key: String,
    pub(super) value: bool,
}

/// Returns whether an option is set to true.
pub(super) fn is_on(flag: Option<&WrittenFlag>) -> bool {
    flag.is_some_and(|flag| flag.value)
}
