//! The live migration from Consul: `/v1/tribune/takeover`. Only agents with a `takeover` block serve it.

use http::Method;
pub use tribune_api::takeover::{TakeoverAction, TakeoverJob, TakeoverRisk, TakeoverRoute};

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// Reads where the agent sends its requests.
pub fn route() -> ApiQuery<TakeoverRoute> {
    ApiQuery::new(ApiRequest::get(&["tribune", "takeover"]))
}

/// Reads the progress of a job from the leader that runs it.
pub fn job(id: &str) -> ApiQuery<TakeoverJob> {
    ApiQuery::new(ApiRequest::get(&["tribune", "takeover", "jobs", id]))
}

impl Client {
    /// Starts a job on the leader, and returns it without waiting for its end. It fails on any warning whose
    /// risk is not `accepted`.
    pub async fn start_takeover(
        &self,
        action: TakeoverAction,
        accepted: &[TakeoverRisk],
    ) -> Result<TakeoverJob, Error> {
        let mut request = ApiRequest::put(&["tribune", "takeover", action.as_str()]);
        for risk in accepted {
            request = request.with_parameter("accept", risk.to_string());
        }
        self.send_change_and_decode(&request).await
    }

    /// Asks the leader to end a job without a switch, and returns the job without waiting for its end.
    pub async fn cancel_takeover(&self, id: &str) -> Result<TakeoverJob, Error> {
        self.send_change_and_decode(&ApiRequest::new(Method::DELETE, &["tribune", "takeover", "jobs", id])).await
    }
}
