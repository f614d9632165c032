//! The live migration from Consul: `/v1/tribune/takeover`. Only agents with a `takeover` block serve it.

use http::Method;
pub use tribune_api::takeover::{
    TakeoverAction, TakeoverBarrier, TakeoverJob, TakeoverPlan, TakeoverRisk, TakeoverRoute, TakeoverSite,
};

use crate::api_query::ApiQuery;
use crate::client::Client;
use crate::error::Error;
use crate::request::ApiRequest;

/// Reads where the agent sends its requests.
pub fn route() -> ApiQuery<TakeoverRoute> {
    ApiQuery::new(ApiRequest::get(&["tribune", "takeover"]))
}

/// Reads the state of the migration from the leader of `datacenter`, or of the agent's. Only enrolled agents serve it.
pub fn site(datacenter: Option<&str>) -> ApiQuery<TakeoverSite> {
    ApiQuery::new(ApiRequest::get(&["tribune", "takeover", "site"]).in_datacenter(datacenter))
}

/// Reads the progress of a job from the leader that runs it.
pub fn job(datacenter: Option<&str>, id: &str) -> ApiQuery<TakeoverJob> {
    ApiQuery::new(job_request(Method::GET, datacenter, id))
}

impl Client {
    /// Starts a job on the leader, and returns it without waiting for its end. It fails on any warning whose
    /// risk is not `accepted`. Only the agents of the primary accept another `datacenter`.
    pub async fn start_takeover(
        &self,
        datacenter: Option<&str>,
        action: TakeoverAction,
        accepted: &[TakeoverRisk],
        plan: &TakeoverPlan,
    ) -> Result<TakeoverJob, Error> {
        let mut request = ApiRequest::put(&["tribune", "takeover", action.as_str()]).in_datacenter(datacenter);
        for risk in accepted {
            request = request.with_parameter("accept", risk.to_string());
        }
        for (parameter, names) in [("together", &plan.together), ("covered", &plan.covered)] {
            for name in names {
                request = request.with_parameter(parameter, name);
            }
        }
        self.send_change_and_decode(&request).await
    }

    /// Has the agent reload the Consul with this process ID, unless that accepts the recovery token. Needs the operator
    /// socket.
    pub async fn reload_consul(&self, pid: i32) -> Result<(), Error> {
        let request = ApiRequest::put(&["tribune", "takeover", "consul-reload"]).with_parameter("pid", pid.to_string());
        self.send_change(&request).await
    }

    /// Lets a job go on if it waits at `barrier`, and returns it.
    pub async fn release_takeover(
        &self,
        datacenter: Option<&str>,
        id: &str,
        barrier: TakeoverBarrier,
    ) -> Result<TakeoverJob, Error> {
        let request = job_request(Method::PUT, datacenter, id).with_parameter("release", barrier.as_str());
        self.send_change_and_decode(&request).await
    }

    /// Asks the leader to end a job without a switch, and returns the job without waiting for its end.
    pub async fn cancel_takeover(&self, datacenter: Option<&str>, id: &str) -> Result<TakeoverJob, Error> {
        self.send_change_and_decode(&job_request(Method::DELETE, datacenter, id)).await
    }
}

fn job_request(method: Method, datacenter: Option<&str>, id: &str) -> ApiRequest {
    ApiRequest::new(method, &["tribune", "takeover", "jobs", id]).in_datacenter(datacenter)
}
