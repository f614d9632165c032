//! Recognizes the reads of the web UI, which inspects services without using them.

use http::HeaderMap;
use http::header::USER_AGENT;
use tribune_api::clients::program_of_user_agent;

/// The kind of program that sends a read.
#[derive(PartialEq, Eq)]
pub(crate) enum ReadingClient {
    WebUi,
    Other,
}

impl ReadingClient {
    /// Identifies the client from a request's headers.
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let user_agent = headers.get(USER_AGENT).and_then(|value| value.to_str().ok());
        if program_of_user_agent(user_agent).is_none() { Self::WebUi } else { Self::Other }
    }

    pub(crate) fn is_web_ui(&self) -> bool {
        *self == Self::WebUi
    }
}
