//! What the HTTP API needs from the agent's process, and the routers that serve it.
//!
//! The API is not a service. Its types read the handles of the components, and what the services publish.

pub(crate) mod agent_api;
mod agent_authorizer;
pub(crate) mod agent_self;
mod debug_config;
mod host_info;
pub(crate) mod invitations;
pub(crate) mod routers;
pub(crate) mod server_api;

use tribune_http::OperationError;

fn host_error(reason: impl ToString) -> OperationError {
    OperationError::Failed(reason.to_string())
}
