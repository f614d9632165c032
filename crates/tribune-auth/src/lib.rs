//! Authentication and authorization on a server: resolves ACL tokens from the replicated state, and verifies the JSON
//! Web Tokens that clients log in with.

mod authorizer;
mod denial_counter;
pub mod jwt;

pub use authorizer::CatalogAuthorizer;

#[cfg(test)]
#[path = "../../tribune-core/src/fuzzer.rs"]
mod fuzzer;
