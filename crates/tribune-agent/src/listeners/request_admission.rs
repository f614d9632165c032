//! Admission of API requests before their bodies are read: rate limits, and fair shares of what lies behind the
//! listener. The listener itself limits connections and their memory.
//!
//! A client agent's three shares together stay below the 16,384 streams and the memory that a server grants to a node,
//! which leaves room for the agent's own calls.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::response::Response;
use futures::future::{OptionFuture, select};
use http::Method;
use http::header::RETRY_AFTER;
use http_body_util::BodyExt;
use tokio::sync::watch;
use tribune_api::query_parameters::is_likely_blocking;
use tribune_api::request_token::find_token;
use tribune_api::routes::RateClass;
use tribune_api::{ApiError, ApiRoute, QueryParameters};
use tribune_core::acl::TokenSecret;
use tribune_core::fair_share::ShareHolder;
use tribune_core::{Authority, Authorizer};
use tribune_http::HttpService;
use tribune_net::{ClientAddress, ClientWrite, FairShare, SharePermit, remote_body};
use tribune_rpc::forward::request::{DEFAULT_TOKEN_HEADER, REQUEST_BYTES_MAX, announced_bytes, mark_default_token};
use tribune_rpc::{ForwardError, StreamedResponse, UNREAD_BYTES_MAX, evictable_body, unread_cost};

use super::failed_lookups::FailedLookups;
use super::rate_limits::RateLimits;
use crate::acl::agent_tokens::AgentTokenStore;
use crate::config::settings::AgentTokenPurpose;

/// Maximum number of watches and forwarded requests at a client agent.
const CLIENT_REQUESTS_MAX: usize = 12_288;
/// The same at a server: one for each connection that it accepts.
const SERVER_REQUESTS_MAX: usize = 131_072;
/// A request counts once more for each such part of its URL, headers and body.
const REQUEST_UNIT_BYTES: usize = 8 << 10;
/// The lowest cost of a streamed response, which bounds their number.
const STREAM_COST_MIN: usize = 128 << 10;
/// Maximum number of concurrent token lookups. They have their own share, so that a token is recognized even if
/// anonymous clients at its address have filled the main one.
const LOOKUPS_MAX: usize = 1024;
/// Time after which a request proceeds as anonymous, so that it is not held twice during an outage.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(2);

const SHARE_FULL: &str = "too many concurrent requests: this client exceeds its share of the agent; try again later";
const RATE_EXCEEDED: &str = "rate limit exceeded, try again later";

/// Decides which requests an agent takes on. It outlives reloads.
pub(crate) struct RequestAdmission {
    pub(super) requests: FairShare,
    unread: FairShare,
    lookups: FairShare,
    pub(super) failed_lookups: Arc<FailedLookups>,
    pub(super) authorizer: Arc<dyn Authorizer>,
    tokens: Arc<AgentTokenStore>,
}

/// What a request asks of the limits.
pub(super) struct RequestDemand {
    address: IpAddr,
    /// The client's own token, if ACLs are enabled.
    secret: Option<TokenSecret>,
    /// `None` if the request needs no permit.
    cost: Option<usize>,
    is_write: bool,
    progress: Option<ClientWrite>,
    is_wait: bool,
    is_forwarded: bool,
    is_rated: bool,
}

/// A request that may proceed until it is evicted.
pub(super) struct AdmittedRequest {
    address: IpAddr,
    holder: ShareHolder,
    /// The token, unless `holder` accounts for it.
    unresolved: Option<TokenSecret>,
    permit: Option<SharePermit>,
    /// How many bytes have arrived of a body whose length was not announced.
    received: Option<watch::Receiver<usize>>,
    is_write: bool,
    /// How far a write has come, if its port keeps track.
    progress: Option<ClientWrite>,
}

/// The reason a request was not served.
#[derive(Debug, Clone, Copy)]
pub(super) enum OverloadRefusal {
    /// Holds the time until a retry may succeed.
    Rate(Duration),
    Share,
    /// There is no room for the long response to a write, which may have been applied.
    InterruptedWrite,
}

impl RequestAdmission {
    pub(crate) fn new(is_server: bool, authorizer: Arc<dyn Authorizer>, tokens: Arc<AgentTokenStore>) -> Self {
        Self {
            requests: FairShare::new(if is_server { SERVER_REQUESTS_MAX } else { CLIENT_REQUESTS_MAX }),
            unread: FairShare::new(UNREAD_BYTES_MAX),
            lookups: FairShare::new(LOOKUPS_MAX),
            failed_lookups: Arc::default(),
            authorizer,
            tokens,
        }
    }

    /// Classifies a request whose token is in a header. Returns `None` if no limit applies, as for a plain local read
    /// or the agent's own requests. One from another node took its permit where it entered.
    pub(super) fn classify(
        &self,
        request: &Request,
        rates: &RateLimits,
        is_forwarded: bool,
        is_from_node: bool,
    ) -> Option<RequestDemand> {
        let is_write = !matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS);
        let is_wait = !is_write && !is_from_node && request.uri().query().is_some_and(may_block);
        let is_rated = rates.applies_to(is_write, is_forwarded)
            && (is_forwarded || ApiRoute::of(request).rate == RateClass::Limited);
        if !is_wait && !is_forwarded && !is_rated {
            return None;
        }

        let address = request.extensions().get::<ClientAddress>().map(|client| client.0);
        let address = address.or(is_from_node.then_some(IpAddr::V4(Ipv4Addr::UNSPECIFIED)))?;
        let needs_permit = is_wait || (is_forwarded && !is_from_node);
        let cost = needs_permit.then(|| 1 + announced_bytes(request) / REQUEST_UNIT_BYTES);
        Some(RequestDemand {
            address,
            secret: self.own_token(request),
            cost,
            is_write,
            progress: request.extensions().get().cloned(),
            is_wait,
            is_forwarded,
            is_rated,
        })
    }

    /// Tells the next node that a classified request has this agent's default token, which that node does not know.
    /// A request that is served here loses the mark, because an unknown header bypasses the cache of responses.
    pub(super) fn update_default_mark(&self, request: &mut Request, is_forwarded: bool) {
        if !is_forwarded {
            request.headers_mut().remove(DEFAULT_TOKEN_HEADER);
        } else if self.has_default_token(request) {
            mark_default_token(request.headers_mut());
        }
    }

    /// Applies the rate limits and takes a permit.
    pub(super) async fn admit(
        &self,
        demand: RequestDemand,
        rates: &RateLimits,
    ) -> Result<AdmittedRequest, OverloadRefusal> {
        let anonymous = ShareHolder::anonymous(demand.address);
        let mut authority = demand.secret.as_ref().and_then(|secret| self.authorizer.last_known(secret));
        if let (None, Some(secret)) = (&authority, &demand.secret)
            && (demand.is_wait || demand.is_rated || self.requests.is_crowded() || self.unread.is_crowded())
            && self.failed_lookups.allows(anonymous, secret)
        {
            authority = Box::pin(self.look_up(secret, anonymous)).await;
        }
        let holder = authority.map_or(anonymous, |authority| ShareHolder::new(demand.address, &authority));

        if demand.is_rated
            && let Err(wait) = rates.check(demand.is_write, demand.is_forwarded, holder == anonymous)
        {
            if let Some(secret) = &demand.secret
                && holder == anonymous
            {
                self.failed_lookups.record(anonymous, secret);
            }
            return Err(OverloadRefusal::Rate(wait));
        }
        let permit = demand.cost.map(|cost| self.requests.acquire(holder, cost)).transpose();
        Ok(AdmittedRequest {
            address: demand.address,
            holder,
            unresolved: if holder == anonymous { demand.secret } else { None },
            permit: permit.map_err(|_| OverloadRefusal::Share)?,
            received: None,
            is_write: demand.is_write,
            progress: demand.progress,
        })
    }

    /// Returns once a request has lost its permit to another client, or its body has outgrown its share. Never returns
    /// for a write that has begun: that ends by itself, and the share is exceeded until then.
    pub(super) async fn evicted(&self, admitted: &AdmittedRequest) -> OverloadRefusal {
        let Some(permit) = &admitted.permit else { return std::future::pending().await };
        match admitted.received.clone() {
            None => permit.evicted().await,
            Some(received) => {
                // Boxed to keep the future of all other requests small.
                select(permit.evicted(), Box::pin(self.charge_body(admitted.holder, received))).await;
            }
        }
        if admitted.is_write && !admitted.progress.as_ref().is_some_and(ClientWrite::cancel) {
            return std::future::pending().await;
        }
        OverloadRefusal::Share
    }

    /// Holds a permit for as much of a body as has arrived. Returns once that is refused or evicted.
    async fn charge_body(&self, holder: ShareHolder, mut received: watch::Receiver<usize>) {
        let mut charged = 0;
        let mut permit = None::<SharePermit>;
        loop {
            let evicted = OptionFuture::from(permit.as_ref().map(SharePermit::evicted));
            let grown = async { received.wait_for(|bytes| bytes / REQUEST_UNIT_BYTES > charged).await.map(|it| *it) };
            let bytes = tokio::select! {
                biased;
                Some(()) = evicted => return,
                Ok(bytes) = grown => bytes,
                else => return std::future::pending().await,
            };
            charged = bytes / REQUEST_UNIT_BYTES;
            drop(permit.take());
            let Ok(larger) = self.requests.acquire(holder, charged) else { return };
            permit = Some(larger);
        }
    }

    /// Charges a response to its reader if it still occupies a connection to another node.
    pub(super) async fn charge_response(
        &self,
        admitted: &AdmittedRequest,
        response: Response,
    ) -> Result<Response, OverloadRefusal> {
        if response.extensions().get::<StreamedResponse>().is_none() {
            return Ok(response);
        }
        let cost = unread_cost(response.body()).max(STREAM_COST_MIN);
        // A stream can last until the share fills, so its token matters even if there is room now.
        let authority = match &admitted.unresolved {
            Some(secret) => Box::pin(self.look_up(secret, admitted.holder)).await,
            None => None,
        };
        let holder = authority.map_or(admitted.holder, |authority| ShareHolder::new(admitted.address, &authority));
        let permit = self.unread.acquire(holder, cost).map_err(|_| admitted.interruption())?;
        Ok(response.map(|body| Body::new(evictable_body(remote_body(body), permit))))
    }

    /// Returns the token of a request, unless it is one that every client can use.
    fn own_token(&self, request: &Request) -> Option<TokenSecret> {
        self.authorizer.default_policy()?;
        let secret = find_token(&QueryParameters::default(), request.headers()).map(TokenSecret::vouched)?;
        let is_default = request.headers().contains_key(DEFAULT_TOKEN_HEADER) || self.has_default_token(request);
        (!is_default && secret != TokenSecret::ANONYMOUS).then_some(secret)
    }

    fn has_default_token(&self, request: &Request) -> bool {
        self.tokens.load().get(AgentTokenPurpose::Default).is_some_and(|default| {
            find_token(&QueryParameters::default(), request.headers()) == Some(default.expose_secret())
        })
    }

    async fn look_up(&self, secret: &TokenSecret, holder: ShareHolder) -> Option<Authority> {
        let permit = self.lookups.acquire(holder, 1).ok()?;
        tokio::select! {
            biased;
            resolved = tokio::time::timeout(LOOKUP_TIME_MAX, self.authorizer.authorize(secret)) => resolved.ok()?.ok(),
            () = permit.evicted() => None,
        }
    }
}

impl AdmittedRequest {
    /// Makes a body of unknown length count as it arrives. The permit covers one of announced length.
    pub(super) fn meter_body(&mut self, request: &mut Request) {
        if self.permit.is_none() || request.body().size_hint().exact().is_some() {
            return;
        }
        let (sender, received) = watch::channel(0);
        let metered = std::mem::take(request.body_mut()).map_frame(move |frame| {
            let bytes = frame.data_ref().map_or(0, |data| data.len());
            sender.send_modify(|total| *total = REQUEST_BYTES_MAX.min(*total + bytes));
            frame
        });
        *request.body_mut() = Body::new(metered);
        self.received = Some(received);
    }

    fn interruption(&self) -> OverloadRefusal {
        if self.is_write { OverloadRefusal::InterruptedWrite } else { OverloadRefusal::Share }
    }
}

impl OverloadRefusal {
    pub(super) async fn respond(self, service: &HttpService, request: &mut Request) -> Response {
        let error = match self {
            Self::Rate(_) => ApiError::new(429, RATE_EXCEEDED),
            Self::Share => ApiError::new(429, SHARE_FULL),
            Self::InterruptedWrite => {
                ApiError::server_error(ForwardError::OutcomeUnknown("the agent is overloaded".to_owned()).to_string())
            }
        };
        let mut response = service.refuse(request, error).await;
        if let Self::Rate(wait) = self {
            response.headers_mut().insert(RETRY_AFTER, (wait.as_secs() + 1).into());
        } else {
            metrics::counter!("tribune.http.share_exceeded").increment(1);
        }
        response
    }
}

/// Returns whether a query string may be that of a blocking query. An escaped name could be any parameter.
fn may_block(query: &str) -> bool {
    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    is_likely_blocking(query) || pairs.any(|(name, _)| name == "wait" || name.contains('%'))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use futures::future::BoxFuture;
    use futures::{FutureExt, stream};
    use tribune_core::acl::{AclId, DefaultPolicy, Rights};
    use tribune_core::{AuthorizeError, TokenAuthority};
    use tribune_rpc::forward::request::from_client_request;

    use super::*;
    use crate::config::ConfigSources;
    use crate::config::settings::{AgentTokenSet, RequestRate, Settings};

    /// Accepts every token, and caches none.
    struct UncachedAuthorizer;

    impl Authorizer for UncachedAuthorizer {
        fn default_policy(&self) -> Option<DefaultPolicy> {
            Some(DefaultPolicy::Deny)
        }

        fn cached(&self, _: &TokenSecret) -> Option<Authority> {
            None
        }

        fn authorize<'a>(&'a self, secret: &'a TokenSecret) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
            let token = TokenAuthority::configured(secret.clone(), Arc::new(Rights::new(DefaultPolicy::Deny, [])));
            let token = TokenAuthority { accessor: Some(AclId::from_bytes([1; 16])), ..token };
            Box::pin(std::future::ready(Ok(Authority::Token(Arc::new(token)))))
        }

        fn wait_for_change<'a>(&'a self, _: &'a Authority) -> BoxFuture<'a, ()> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test]
    async fn a_stream_with_an_uncached_token_survives_a_later_flood() {
        let tokens = Arc::new(AgentTokenStore::open(Default::default(), None).unwrap());
        let admission = RequestAdmission::new(false, Arc::new(UncachedAuthorizer), tokens);
        let rates = RateLimits::default();
        let request = http::Request::get("/v1/snapshot").header("x-consul-token", "secret");
        let request = request.extension(ClientAddress([10, 0, 1, 1].into())).body(Body::empty()).unwrap();
        let demand = admission.classify(&request, &rates, true, false).unwrap();
        let admitted = admission.admit(demand, &rates).await.unwrap();
        let mut response = Response::new(Body::from(vec![0_u8; 32 << 20]));
        response.extensions_mut().insert(StreamedResponse);
        let response = admission.charge_response(&admitted, response).await.unwrap();

        let attack =
            |host: u8| admission.unread.acquire(ShareHolder::anonymous([10, 0, 0, host].into()), UNREAD_BYTES_MAX / 16);
        let flood: Vec<_> = (0..16).map(attack).collect();
        assert!(flood.iter().any(Result::is_err));
        assert!(axum::body::to_bytes(response.into_body(), usize::MAX).await.is_ok());
    }

    fn client_admission() -> RequestAdmission {
        let tokens = Arc::new(AgentTokenStore::open(Default::default(), None).unwrap());
        RequestAdmission::new(false, Arc::new(UncachedAuthorizer), tokens)
    }

    fn request_from(host: u8) -> http::request::Builder {
        http::Request::get("/v1/catalog/services?index=1").extension(ClientAddress([10, 0, 0, host].into()))
    }

    /// Admits a request and reads its body. Returns `None` if it is refused on the way.
    async fn receive(admission: &RequestAdmission, mut request: Request) -> Option<AdmittedRequest> {
        let rates = RateLimits::default();
        let demand = admission.classify(&request, &rates, true, false).unwrap();
        let mut admitted = admission.admit(demand, &rates).await.ok()?;
        admitted.meter_body(&mut request);
        request.into_body().collect().await.unwrap();
        Some(admitted)
    }

    #[tokio::test]
    async fn request_bodies_count_toward_the_share_and_yield_to_a_token() {
        const MEGABYTE: usize = 1 << 20;
        let data = Bytes::from(vec![0; MEGABYTE]);
        let announced = || Body::from(data.clone());
        let chunked = || Body::from_stream(stream::iter([Ok::<_, Infallible>(data.clone())]));
        for body in [&announced as &dyn Fn() -> Body, &chunked] {
            let admission = &client_admission();
            let hold = async |request| {
                let admitted = receive(admission, request).await?;
                Some(Box::pin(tokio::task::unconstrained(async move { admission.evicted(&admitted).await })))
            };
            let mut held = Vec::new();
            for host in (0..16).cycle().take(345) {
                held.extend(hold(request_from(host).body(body()).unwrap()).await);
                held.retain_mut(|evicted| evicted.now_or_never().is_none());
            }
            assert_eq!(held.len(), CLIENT_REQUESTS_MAX / (1 + MEGABYTE / REQUEST_UNIT_BYTES));

            let request = request_from(0).header("x-consul-token", "secret").body(body()).unwrap();
            assert!(hold(request).await.unwrap().now_or_never().is_none());
            assert!(held.iter_mut().any(|evicted| evicted.now_or_never().is_some()));
        }
    }

    #[tokio::test]
    async fn a_write_that_has_begun_outlasts_its_permit() {
        let admission = client_admission();
        let write =
            receive(&admission, request_from(1).method(Method::PUT).body(Body::empty()).unwrap()).await.unwrap();
        let watch = receive(&admission, request_from(1).body(Body::empty()).unwrap()).await.unwrap();
        let with_token = ShareHolder::delegated([10, 0, 0, 2].into(), 1);
        let _whole_share = admission.requests.acquire(with_token, CLIENT_REQUESTS_MAX).unwrap();
        assert!(admission.evicted(&watch).now_or_never().is_some());
        assert!(admission.evicted(&write).now_or_never().is_none());
    }

    #[tokio::test]
    async fn the_default_token_of_a_client_agent_is_anonymous_at_its_server() {
        let mut configured = AgentTokenSet::default();
        configured.set(AgentTokenPurpose::Default, Some(TokenSecret::new("default")));
        let tokens = Arc::new(AgentTokenStore::open(configured, None).unwrap());
        let agent = RequestAdmission::new(false, Arc::new(UncachedAuthorizer), tokens);
        let server = client_admission();
        for (secret, is_anonymous) in [("default", true), ("secret", false)] {
            let request = request_from(1).header("x-consul-token", secret).header("connection", DEFAULT_TOKEN_HEADER);
            let mut request = request.body(Body::empty()).unwrap();
            agent.update_default_mark(&mut request, true);
            let mut sent = from_client_request(request).await.unwrap().into_request().unwrap().map(Body::from);
            assert_eq!(server.own_token(&sent).is_none(), is_anonymous, "{secret}");
            server.update_default_mark(&mut sent, false);
            assert!(!sent.headers().contains_key(DEFAULT_TOKEN_HEADER));
        }
    }

    /// Counts lookups, and knows only the token `secret`.
    #[derive(Default)]
    struct CountingAuthorizer(AtomicUsize);

    impl Authorizer for CountingAuthorizer {
        fn default_policy(&self) -> Option<DefaultPolicy> {
            Some(DefaultPolicy::Deny)
        }

        fn cached(&self, _: &TokenSecret) -> Option<Authority> {
            None
        }

        fn authorize<'a>(&'a self, secret: &'a TokenSecret) -> BoxFuture<'a, Result<Authority, AuthorizeError>> {
            self.0.fetch_add(1, Ordering::Relaxed);
            match secret.expose_secret() {
                "secret" => UncachedAuthorizer.authorize(secret),
                _ => Box::pin(std::future::ready(Err(AuthorizeError::UnknownToken))),
            }
        }

        fn wait_for_change<'a>(&'a self, _: &'a Authority) -> BoxFuture<'a, ()> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn made_up_tokens_over_the_rate_cause_few_lookups_and_spare_other_clients() {
        let mut settings = Settings::read(&ConfigSources { is_dev: true, ..ConfigSources::default() }).unwrap().0;
        settings.acl.enabled = true;
        settings.rates.is_permissive = false;
        settings.rates.forwarded = Some(RequestRate { per_second: 0.01, burst: 10 });
        let rates = RateLimits::new(&settings);
        let authorizer = Arc::new(CountingAuthorizer::default());
        let tokens = Arc::new(AgentTokenStore::open(Default::default(), None).unwrap());
        let admission = RequestAdmission::new(false, authorizer.clone(), tokens);
        let is_admitted = async |host: u8, secret: &str| {
            let request = request_from(host).header("x-consul-token", secret).body(Body::empty()).unwrap();
            admission.admit(admission.classify(&request, &rates, true, false).unwrap(), &rates).await.is_ok()
        };

        for number in 0..100 {
            assert_eq!(is_admitted(1, &format!("made-up-{number}")).await, number < 5);
        }
        for _ in 0..100 {
            assert!(!is_admitted(2, "deleted").await);
        }
        assert_eq!(authorizer.0.load(Ordering::Relaxed), 5 + 8 + 1);
        assert!(is_admitted(2, "secret").await && !is_admitted(1, "secret").await);
        tokio::time::advance(Duration::from_secs(5)).await;
        assert!(is_admitted(1, "secret").await);
    }

    #[test]
    fn blocking_queries_are_recognized_in_any_encoding() {
        assert!(["index=5", "stale&%69ndex=5", "index=%35", "hash=a", "wait=1m"].into_iter().all(may_block));
        assert!(!["", "index=0", "filter=a%20b"].into_iter().any(may_block));
    }
}
