//! Authentication and authorization on a server: resolves ACL tokens from the replicated state, and verifies the JSON
//! Web Tokens and Kubernetes service accounts that clients log in with.

mod authorizer;
mod denial_counter;
mod guarded_request;
pub mod jwt;
pub mod kubernetes;
mod token_watcher;

pub use authorizer::CatalogAuthorizer;

#[cfg(test)]
#[path = "../../../model/tribune-core/src/fuzzer.rs"]
mod fuzzer;
