//! The ways in which a sign-in fails.

use std::fmt::Display;

use openidconnect::{ErrorResponseType, RequestTokenError, StandardErrorResponse};

use super::transport::TransportFailure;
use crate::guarded_request::error_chain;

/// Maximum number of characters of a provider's text in an error.
const QUOTED_CHARACTERS_MAX: usize = 300;

/// The reason a step of a sign-in failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The provider or the servers refuse the sign-in. The text is for the person.
    #[error("{0}")]
    Refused(String),
    /// The provider has no device flow, or none for this client.
    #[error("the provider offers no device flow: {0}")]
    NoDeviceFlow(String),
    /// The provider gave no usable response. Meant for operators; clients should not learn network details.
    #[error("{0}")]
    Unavailable(String),
}

impl<T> From<RequestTokenError<TransportFailure, StandardErrorResponse<T>>> for Error
where
    T: ErrorResponseType + Display + 'static,
{
    fn from(error: RequestTokenError<TransportFailure, StandardErrorResponse<T>>) -> Self {
        match error {
            RequestTokenError::ServerResponse(response) => {
                Self::Refused(format!("the provider refused the sign-in: {}", quoted(&response)))
            }
            failure => Self::Unavailable(quoted(&error_chain(&failure))),
        }
    }
}

/// Returns a text that a provider has influenced as one short line.
pub(super) fn quoted(text: &impl Display) -> String {
    text.to_string().chars().take(QUOTED_CHARACTERS_MAX).map(|it| if it.is_control() { ' ' } else { it }).collect()
}
