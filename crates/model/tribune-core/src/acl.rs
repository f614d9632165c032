//! The ACL data model: tokens, the objects they link to, and the resulting permissions.
//!
//! ```text
//!   AclToken ─▶ AclRole ─▶ AclPolicy ─▶ Rule ─╮
//!       ╰──────────╰─────▶ identities ─▶ Rule ─┴─▶ Rights ─▶ may this name be read, listed, written?
//! ```
//!
//! Policy text is parsed before it is stored, so all servers that apply the same log have the same rules.

mod auth_method;
mod batch;
mod bind_name;
mod change;
mod credential_origin;
mod delegation;
mod grants;
mod host;
mod host_operator;
mod host_tokens;
mod invitation;
mod jwt;
mod kubernetes;
mod login;
mod object;
mod oidc;
mod permission;
mod refusal;
mod replication;
mod rights;
mod rule;
mod stored_secret;

pub use auth_method::{AuthMethod, BindType, BindingRule, TokenLocality};
pub use batch::{AclBatch, AclCheckpoint, AclCursor, AclJournalEntry};
pub use bind_name::{BindName, InvalidBindName};
pub use change::{AclChange, AclRefusal};
pub use credential_origin::{ANCESTORS_MAX, CredentialOrigin, Person};
pub use delegation::DelegatedRules;
pub(crate) use delegation::{CatalogRules, DelegatedToken, DelegationBasis};
pub use grants::{
    Grants, NodeIdentity, PolicyTemplate, ServiceIdentity, TemplatedPolicy, is_identity_name, is_node_identity_name,
};
pub use host::{EnrolledHost, FormerHost, HostChange, HostCredential, HostEnd, HostPublicKey};
pub(crate) use host_operator::HostOperator;
pub use host_operator::agent_operator_rules;
pub use host_tokens::{HeldToken, HostTokens};
pub(crate) use invitation::INVITATION_RETENTION;
pub use invitation::{
    AUTHORITIES_MAX, Applicant, DatacenterApplicant, Enrollment, EnrollmentRefusal, HostApplicant, INVITATIONS_MAX,
    Invitation, InvitationStatus, InvitedRole,
};
pub use jwt::{JwtAlgorithm, JwtKeySource};
pub use kubernetes::{KubernetesCluster, POD_TOKEN_FILE, TokenReviewConfig};
pub use login::{LoginClaims, LoginGrants, ServiceAccountClaims};
pub use object::{
    ANONYMOUS_TOKEN, AclId, AclKey, AclObject, AclPolicy, AclRole, AclToken, DatacenterAdmission, GLOBAL_MANAGEMENT,
    GLOBAL_READ_ONLY, InvalidAclId, TokenSecret, UNKNOWN_TOKENS_POLICY,
};
pub use oidc::{OIDC_METHOD, OidcClient, is_listed_redirect};
pub(crate) use permission::UnnamedCaller;
pub use permission::{Access, Permission, PermissionDenied};
pub use refusal::RefusalCount;
pub use replication::AclReplicationStatus;
pub use rights::{DefaultPolicy, Rights};
pub use rule::{AccessLevel, Resource, Rule};
pub use stored_secret::{SecretHash, StoredSecret};
