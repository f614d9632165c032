//! The server's side of `auto_encrypt`: authorizes requests for certificates and issues them.
//!
//! With the built-in CA, a request needs the key of the enrolled host that it names. Otherwise it needs a gossip key,
//! and with ACLs a token that has `node:write` on that node. A certificate that the agent already has is not
//! considered, so renewal has the same requirements. In a live migration, the registry in charge judges the token.

use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::Request;
use http::StatusCode;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;
use tribune_api::QueryParameters;
use tribune_api::request_token::vouched_token_or_anonymous;
use tribune_core::acl::{Access, AclId, HostPublicKey, Resource, TokenSecret};
use tribune_core::takeover::{ActiveRegistry, TRIBUNE_IS_IDLE};
use tribune_core::{AuthorizeError, Authorizer, LogThrottle};
use tribune_gossip::{GossipMember, GossipPool, MemberStatus};
use tribune_net::ca::{AuthorityError, CertificateHolder, CertificateRequest};
use tribune_net::{CertificateNamePolicy, ClientAddress, TlsCredentials};
use tribune_raft::Replica;
use tribune_rpc::NodeCall;
use tribune_takeover::TakeoverParticipant;

use super::calls::{CertificateCall, HttpsCertificateRequest, HttpsCertificateResponse, NodeCertificateResponse};
use crate::config::settings::{CERTIFICATE_NAMES_MAX, CERTIFICATE_TTL, Settings};
use crate::identity::ca::agent_ca_store::AgentCaStore;
use crate::identity::ca::builtin_ca::BuiltinCa;
use crate::identity::credential_client::NOT_ENROLLED_STATUS;
use crate::identity::hosts::host_caller::{find_host, presented_key};
use crate::identity::hosts::refused_hosts::RefusedHosts;
use crate::membership;
use crate::rpc_message::{RpcRefusal, encode_message, read_message};

/// Returns the current servers of the federation.
pub(crate) type WanMemberSource = Box<dyn Fn() -> Vec<GossipMember> + Send + Sync>;

/// Issues certificates to client agents.
pub(crate) struct CertificateIssuer {
    pub(crate) ca_store: Arc<AgentCaStore>,
    pub(crate) credentials: TlsCredentials,
    pub(crate) builtin_ca: Option<Arc<BuiltinCa>>,
    pub(crate) authorizer: Arc<dyn Authorizer>,
    pub(crate) replica: Replica,
    pub(crate) lan_pool: GossipPool,
    pub(crate) wan_members: WanMemberSource,
    pub(crate) takeover: Option<Arc<TakeoverParticipant>>,
    pub(crate) settings: Arc<Settings>,
    pub(crate) refused_hosts: Arc<RefusedHosts>,
    pub(crate) refusal_throttle: Mutex<LogThrottle<Instant>>,
}

/// A request that has passed the check of the gossip key.
struct IssuerRequest {
    secret: TokenSecret,
    node: String,
    source: Option<IpAddr>,
    body: Vec<u8>,
}

impl CertificateIssuer {
    /// Responds to one of the calls that need no certificate.
    pub(crate) async fn respond(&self, call: NodeCall, request: Request) -> Result<Vec<u8>, RpcRefusal> {
        let key = presented_key(&request);
        let request = self.read_request(call, request).await?;
        if call == NodeCall::AgentAccess {
            return encode_message(&self.is_permitted(call, &request).await?);
        }
        let mut host = None;
        if self.builtin_ca.is_some() {
            host = Some(self.identify_host(&key?, &request).await?);
        } else if !self.is_permitted(call, &request).await? {
            let advice = format!("set acl.tokens.agent to a token with node:write on {:?}", request.node);
            return Err(self.deny(request.source, forbidden(format!("Permission denied: {advice}"))));
        }

        let response = if call == NodeCall::HttpsCertificate {
            encode_message(&self.issue_for_https(request)?)
        } else {
            encode_message(&self.issue_for_nodes(&request.body, host).map_err(forbidden)?)
        };
        metrics::counter!("tribune.auto_encrypt.issued").increment(1);
        response
    }

    /// Reads a request and checks the gossip key, if that is required.
    async fn read_request(&self, call: NodeCall, request: Request) -> Result<IssuerRequest, RpcRefusal> {
        let secret = vouched_token_or_anonymous(&QueryParameters::default(), request.headers());
        let source = request.extensions().get::<ClientAddress>().map(|client| client.0);
        let CertificateCall { node, body, proof } = read_message(call, request).await?;
        let knows_hosts = self.builtin_ca.is_some();
        let body = if knows_hosts { body } else { self.lan_pool.open_proof(&proof).map_err(forbidden)? };
        Ok(IssuerRequest { secret, node, source, body })
    }

    /// Returns this server's proxy, unless Tribune is in charge.
    fn consul_proxy(&self) -> Option<&TakeoverParticipant> {
        self.takeover.as_deref().filter(|proxy| proxy.route().registry == ActiveRegistry::Consul)
    }

    /// Returns whether the token has the write access that `call` is about.
    async fn is_permitted(&self, call: NodeCall, request: &IssuerRequest) -> Result<bool, RpcRefusal> {
        let is_for_agent = call == NodeCall::AgentAccess;
        if let Some(proxy) = self.consul_proxy() {
            let keyword = if is_for_agent { "agent" } else { "node" };
            let verdict = Box::pin(proxy.may_write_in_consul(&request.secret, keyword, &request.node)).await;
            return verdict.map_err(|reason| (StatusCode::SERVICE_UNAVAILABLE, reason));
        }
        if self.replica.takeover().is_consul_in_charge() {
            return Err((StatusCode::SERVICE_UNAVAILABLE, TRIBUNE_IS_IDLE.to_owned()));
        }

        let resource = if is_for_agent { Resource::Agent } else { Resource::Node };
        let source = request.source;
        match self.authorizer.authorize(&request.secret).await {
            Ok(authority) => Ok(authority.allows(resource, &request.node, Access::Write)),
            Err(error @ AuthorizeError::UnknownToken) => {
                Err(self.deny(source, forbidden(format!("{error}: set acl.tokens.agent to a token that exists"))))
            }
            Err(error) => Err((StatusCode::SERVICE_UNAVAILABLE, error.to_string())),
        }
    }

    /// Returns the ID of the host that makes the request, and denies any other caller.
    async fn identify_host(&self, key: &HostPublicKey, request: &IssuerRequest) -> Result<AclId, RpcRefusal> {
        let host = match find_host(&self.replica, key).await {
            Err(refusal) if refusal.0 == NOT_ENROLLED_STATUS => {
                if let Some(address) = request.source {
                    self.refused_hosts.note(&request.node, key, address, self.replica.state().acl());
                }
                return Err(self.deny(request.source, refusal));
            }
            found => found?,
        };
        if !host.node.as_str().eq_ignore_ascii_case(&request.node) {
            let reason = format!("Permission denied: this host is enrolled as {}; set node_name to that", host.node);
            return Err(self.deny(request.source, forbidden(reason)));
        }
        Ok(host.id)
    }

    fn deny(&self, source: Option<IpAddr>, refusal: RpcRefusal) -> RpcRefusal {
        metrics::counter!("tribune.auto_encrypt.denied").increment(1);
        let admitted = self.refusal_throttle.lock().admit((), Instant::now());
        if let Some(more) = admitted {
            warn!(?source, reason = %refusal.1, more, "denied a certificate request (auto_encrypt)");
        }
        refusal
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
            return Ok(NodeCertificateResponse { chain, time: None });
        };
        let mut request =
            CertificateRequest::new(CertificateHolder::Client, datacenter.clone(), self.credentials.domain());
        request.host = host;
        let ca = builtin.current();
        let chain = ca.chain_of(ca.issue_for_node(public_key, &request, builtin.ttl)?);
        Ok(NodeCertificateResponse { chain, time: tribune_clock::agreed_time().ok() })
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
        Ok(HttpsCertificateResponse { chain: ca.https_chain_of(certificate).map_err(forbidden)?, omitted })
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
