//! The server's side of `auto_encrypt`: authorizes requests for certificates and issues them.
//!
//! With the built-in CA, a request needs the token of the enrolled host that it names. Otherwise it needs a gossip key,
//! and with ACLs a token that has `node:write` on that node. A certificate that the agent already has is not
//! considered, so renewal has the same requirements.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::Request;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;
use tribune_core::acl::{Access, AclId, Resource, TokenSecret};
use tribune_core::{Authority, AuthorizeError, Authorizer, LogThrottle};
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_net::ca::{AuthorityError, CertificateHolder, CertificateRequest};
use tribune_net::{CertificateNamePolicy, ClientAddress, TlsCredentials};
use tribune_raft::Replica;
use tribune_rpc::NodeCall;

use super::ServerAgent;
use super::agent_ca_store::AgentCaStore;
use super::host_caller::{presented_token, raft_addresses, require_host};
use super::rpc_server::{RpcRefusal, encode_message, read_message};
use crate::config::settings::{CERTIFICATE_NAMES_MAX, CERTIFICATE_TTL, Settings};
use crate::membership;
use crate::tls::builtin_ca::BuiltinCa;
use crate::tls::certificate_calls::{
    CertificateCall, HttpsCertificateRequest, HttpsCertificateResponse, NodeCertificateResponse,
};
use crate::tls::credential_client::NOT_ENROLLED;
use crate::tls::security::NodeSecurity;

/// Returns the current servers of the federation.
pub(crate) type WanMemberSource = Box<dyn Fn() -> Vec<GossipMember> + Send + Sync>;

/// Issues certificates to client agents.
pub(crate) struct CertificateIssuer {
    pub(crate) ca_store: Arc<AgentCaStore>,
    credentials: TlsCredentials,
    builtin_ca: Option<Arc<BuiltinCa>>,
    authorizer: Arc<dyn Authorizer>,
    replica: Replica,
    lan_pool: GossipPool,
    wan_members: WanMemberSource,
    settings: Arc<Settings>,
    refusal_throttle: Mutex<LogThrottle<Instant>>,
}

/// A request whose token exists.
struct IssuerRequest {
    authority: Authority,
    secret: TokenSecret,
    node: String,
    source: Option<IpAddr>,
    body: Vec<u8>,
}

impl CertificateIssuer {
    /// Returns the issuer of a server that has `auto_encrypt.allow_tls`.
    pub(crate) fn new(
        server: &ServerAgent,
        security: &NodeSecurity,
        lan_pool: GossipPool,
        wan_members: WanMemberSource,
        settings: Arc<Settings>,
    ) -> Option<Self> {
        Some(Self {
            ca_store: server.agent_ca.clone()?,
            credentials: security.issuer(&settings)?,
            builtin_ca: security.builtin_ca.clone(),
            authorizer: server.authorizer.clone(),
            replica: server.replica.clone(),
            lan_pool,
            wan_members,
            settings,
            refusal_throttle: Mutex::new(LogThrottle::per_minute(1)),
        })
    }

    /// Responds to one of the calls that need no certificate.
    pub(crate) async fn respond(&self, call: NodeCall, request: Request) -> Result<Vec<u8>, RpcRefusal> {
        let request = self.resolve_request(call, request).await?;
        if call == NodeCall::AgentAccess {
            return encode_message(&request.authority.allows(Resource::Agent, &request.node, Access::Write));
        }
        let host = self.identify_host(&request)?;
        if !request.authority.allows(Resource::Node, &request.node, Access::Write) {
            let advice = format!("set acl.tokens.agent to a token with node:write on {:?}", request.node);
            return Err(self.deny(request.source, format!("Permission denied: {advice}")));
        }

        let response = if call == NodeCall::HttpsCertificate {
            encode_message(&self.issue_for_https(request)?)
        } else {
            encode_message(&self.issue_for_nodes(&request.body, host).map_err(forbidden)?)
        };
        metrics::counter!("tribune.auto_encrypt.issued").increment(1);
        response
    }

    /// Checks the gossip key, if that is required, and only then resolves the token.
    async fn resolve_request(&self, call: NodeCall, request: Request) -> Result<IssuerRequest, RpcRefusal> {
        let secret = presented_token(&request);
        let source = request.extensions().get::<ClientAddress>().map(|client| client.0);
        let CertificateCall { node, body, proof } = read_message(call, request).await?;
        let knows_hosts = self.builtin_ca.is_some();
        let body = if knows_hosts { body } else { self.lan_pool.open_proof(&proof).map_err(forbidden)? };

        match self.authorizer.authorize(&secret).await {
            Ok(authority) => Ok(IssuerRequest { authority, secret, node, source, body }),
            Err(error @ AuthorizeError::UnknownToken) if knows_hosts => {
                Err(self.deny(source, format!("{error}: {NOT_ENROLLED}")))
            }
            Err(error @ AuthorizeError::UnknownToken) => {
                Err(self.deny(source, format!("{error}: set acl.tokens.agent to a token that exists")))
            }
            Err(error) => Err((StatusCode::SERVICE_UNAVAILABLE, error.to_string())),
        }
    }

    /// With the built-in CA, returns the ID of the host that makes the request, and denies any other caller.
    fn identify_host(&self, request: &IssuerRequest) -> Result<Option<AclId>, RpcRefusal> {
        if self.builtin_ca.is_none() {
            return Ok(None);
        }
        let state = self.replica.state();
        let host = require_host(&state, &request.secret).map_err(|(_, reason)| self.deny(request.source, reason))?;
        if !host.node.as_str().eq_ignore_ascii_case(&request.node) {
            let reason = format!("Permission denied: this host is enrolled as {}; set node_name to that", host.node);
            return Err(self.deny(request.source, reason));
        }
        Ok(Some(host.id.clone()))
    }

    fn deny(&self, source: Option<IpAddr>, reason: String) -> RpcRefusal {
        metrics::counter!("tribune.auto_encrypt.denied").increment(1);
        let admitted = self.refusal_throttle.lock().admit((), Instant::now());
        if let Some(more) = admitted {
            warn!(?source, %reason, more, "denied a certificate request (auto_encrypt)");
        }
        forbidden(reason)
    }

    /// Issues the certificate that a client agent presents to servers.
    fn issue_for_nodes(
        &self,
        public_key: &[u8],
        host: Option<AclId>,
    ) -> Result<NodeCertificateResponse, AuthorityError> {
        let datacenter = &self.settings.datacenter;
        let Some(builtin) = &self.builtin_ca else {
            let chain = self.credentials.issue_certificate(datacenter, public_key)?;
            return Ok(NodeCertificateResponse { chain, servers: Vec::new() });
        };
        let mut request =
            CertificateRequest::new(CertificateHolder::Client, datacenter.clone(), self.credentials.domain());
        request.host = host;
        let ca = builtin.current();
        let chain = ca.chain_of(ca.issue_for_node(public_key, &request, builtin.ttl)?);
        Ok(NodeCertificateResponse { chain, servers: raft_addresses(&self.replica) })
    }

    fn issue_for_https(&self, request: IssuerRequest) -> Result<HttpsCertificateResponse, RpcRefusal> {
        let HttpsCertificateRequest { public_key, names } = rmp_serde::from_slice(&request.body).map_err(forbidden)?;
        if names.len() > CERTIFICATE_NAMES_MAX {
            return Err(forbidden(format!("a certificate can have at most {CERTIFICATE_NAMES_MAX} names")));
        }

        let Some(ca) = self.ca_store.active().borrow().clone() else {
            return Err((StatusCode::SERVICE_UNAVAILABLE, tribune_http::AGENT_CA_PENDING.to_owned()));
        };
        let policy = CertificateNamePolicy {
            datacenter: self.settings.datacenter.clone(),
            domain: self.credentials.domain().to_owned(),
            alt_domain: self.settings.dns.zone.alt_domain.as_ref().map(ToString::to_string),
            // Nodes and health checks trust the built-in CA, so it vouches only for what the host has proven.
            reserved: self.builtin_ca.is_none().then(|| self.reserved_names(&request.node)),
            node: request.node,
            source: request.source,
        };
        let ttl = self.builtin_ca.as_ref().map_or(CERTIFICATE_TTL, |builtin| builtin.ttl);
        let (certificate, omitted) = ca.issue(&public_key, &names, &policy, ttl).map_err(forbidden)?;
        Ok(HttpsCertificateResponse { chain: ca.chain_of(certificate), omitted })
    }

    /// The names and addresses of all servers of the federation and of the client agents other than `node`.
    fn reserved_names(&self, node: &str) -> Vec<String> {
        let mut names = self.credentials.own_host_names();
        for member in self.lan_pool.members().iter() {
            let is_other = !member.name.eq_ignore_ascii_case(node) && member.status != MemberStatus::Left;
            if is_other || membership::is_server(member) {
                names.extend([member.name.clone(), member.address.ip().to_string()]);
            }
        }
        for member in (self.wan_members)() {
            let name = member.name.rsplit_once('.').map_or(member.name.as_str(), |(node, _datacenter)| node);
            names.extend([name.to_owned(), member.address.ip().to_string()]);
        }
        names
    }
}

fn forbidden(reason: impl ToString) -> RpcRefusal {
    (StatusCode::FORBIDDEN, reason.to_string())
}
