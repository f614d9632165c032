//! Authentication and authorization on a server: resolves ACL tokens from the replicated state, verifies the JSON Web
//! Tokens and Kubernetes service accounts that programs log in with, and signs people in at OpenID providers.

mod authorizer;
mod denial_counter;
mod guarded_request;
pub mod jwt;
pub mod kubernetes;
pub mod oidc;
mod token_watcher;

pub use authorizer::CatalogAuthorizer;

#[cfg(test)]
#[path = "../../../model/tribune-core/src/fuzzer.rs"]
mod fuzzer;
