//! The client, which fails over between agents, retries, and falls back to cached responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tracing::debug;
use tribune_api::in_process::InProcessAgent;

use crate::api_query::ApiQuery;
use crate::api_query_response::{ApiQueryResponse, ResponseSource};
use crate::config::{Config, SecretString};
use crate::endpoint::{AgentEndpoint, AttemptError, RawResponse, current_instant};
use crate::error::{AttemptFailure, Error};
use crate::fallback_cache::FallbackCache;
use crate::request::ApiRequest;
use crate::retry::RetryBudget;
use crate::watch::{Watch, start_watch};

/// A client for one or more agents. Clones share connections, circuit breakers and the fallback cache.
///
/// ```no_run
/// # async fn run() -> Result<(), tribune_client::Error> {
/// use tribune_client::{Client, Config, health};
///
/// let client = Client::new(Config::default())?;
/// for entry in client.query(&health::service("web").passing()).await?.value {
///     println!("{} port {}", entry.node.address, entry.service.port);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
}

#[derive(Debug)]
struct ClientInner {
    config: Config,
    endpoints: Vec<AgentEndpoint>,
    /// Index of the endpoint that responded most recently.
    preferred: AtomicUsize,
    budget: Mutex<RetryBudget>,
    fallback_cache: Mutex<FallbackCache>,
}

impl Client {
    /// Creates a client. Connections are opened on demand, and no background tasks are started.
    pub fn new(config: Config) -> Result<Self, Error> {
        if config.addresses.is_empty() {
            return Err(Error::InvalidConfig("at least one agent address is required".into()));
        }
        let endpoints = config.addresses.iter().map(|address| AgentEndpoint::new(address.clone(), &config));
        let endpoints = endpoints.collect::<Result<_, _>>()?;
        Ok(Self::with_endpoints(config, endpoints))
    }

    /// Creates a client for the agent running in this process. The addresses in `config` are ignored.
    pub fn in_process(agent: InProcessAgent, config: Config) -> Result<Self, Error> {
        let endpoint = AgentEndpoint::in_process(agent, &config)?;
        Ok(Self::with_endpoints(config, vec![endpoint]))
    }

    fn with_endpoints(config: Config, endpoints: Vec<AgentEndpoint>) -> Self {
        let fallback_cache = Mutex::new(FallbackCache::new(config.fallback_responses_max));
        let preferred = AtomicUsize::new(0);
        let budget = Mutex::new(RetryBudget::default());
        Self { inner: Arc::new(ClientInner { config, endpoints, preferred, budget, fallback_cache }) }
    }

    /// Returns the client's configuration.
    pub fn config(&self) -> &Config {
        &self.inner.config
    }

    /// Resolves the host names of the agents, which can take seconds while a name server is down. Requests do that
    /// themselves and report a failure, so this is only for callers that put a short timeout around their first one.
    pub async fn resolve_agents(&self) {
        for endpoint in &self.inner.endpoints {
            if let Err(failure) = endpoint.find_addresses().await {
                debug!(%failure, "failed to resolve the host name of an agent");
            }
        }
    }

    /// Replaces the token that this client and its clones send. [`Client::config`] keeps the initial one.
    pub(crate) fn set_token(&self, token: SecretString) -> Result<(), Error> {
        let config = Config { token: Some(token), ..self.inner.config.clone() };
        self.inner.endpoints.iter().try_for_each(|endpoint| endpoint.set_credentials(&config))
    }

    /// Sends a query. If no agent can serve it, returns the last known response, marked as such in
    /// [`ApiQueryResponse::source`]. [`ApiQueryResponse::require_fresh`] rejects such a response.
    ///
    /// The last known response is the newest that this query or a watch of it has received. It is used for up to a day,
    /// unless it was over ten minutes old when the query first failed, or an agent has refused the query since.
    pub async fn query<T: DeserializeOwned>(&self, query: &ApiQuery<T>) -> Result<ApiQueryResponse<T>, Error> {
        let sent = current_instant();
        let outcome = self.send_with_retries(&query.request).await;
        if let Some((reply, age)) = self.update_fallback(&query.request, &outcome, sent) {
            debug!(age_s = age.as_secs(), "no agent has newer data, returning the last known response");
            return decode_response(&reply, ResponseSource::LastKnown { age });
        }
        decode_response(&outcome?, ResponseSource::Agent)
    }

    /// Records the outcome of a read that was `sent` then. Returns the last known response and its age if that is
    /// better.
    pub(crate) fn update_fallback(
        &self,
        request: &ApiRequest,
        outcome: &Result<RawResponse, Error>,
        sent: Instant,
    ) -> Option<(RawResponse, Duration)> {
        let key = request.cache_key();
        let now = current_instant();
        let mut cache = self.inner.fallback_cache.lock();
        match outcome {
            Ok(reply) => match cache.newer_response(&key, reply, now) {
                Some(newer) => return Some(newer),
                None => cache.insert_response(key, reply, now),
            },
            Err(Error::Unavailable { .. }) => return cache.fall_back(&key, sent, now),
            // A refusal or a 404 supersedes the last response.
            Err(_) => cache.remove_response(&key),
        }
        None
    }

    /// Watches a query. The stream yields the current value and then every change, for as long as it is polled.
    pub fn watch<T: DeserializeOwned + Send + 'static>(&self, query: ApiQuery<T>) -> Watch<T> {
        start_watch(self.clone(), query.request)
    }

    /// Sends a write whose response is empty.
    pub(crate) async fn send_change(&self, request: &ApiRequest) -> Result<(), Error> {
        self.send_with_retries(request).await.map(drop)
    }

    /// Sends a write and decodes the response.
    pub(crate) async fn send_change_and_decode<T: DeserializeOwned>(&self, request: &ApiRequest) -> Result<T, Error> {
        let reply = self.send_with_retries(request).await?;
        decode_response(&reply, ResponseSource::Agent).map(|response| response.value)
    }

    /// Opens a response that is read as a stream.
    pub(crate) async fn open_stream(
        &self,
        request: &ApiRequest,
    ) -> Result<impl Stream<Item = Result<Bytes, Error>> + Send + use<>, Error> {
        let open = async |endpoint: &AgentEndpoint| match endpoint.try_acquire() {
            Ok(permit) => permit.open_stream(request).await,
            Err(retry_in) => Err(AttemptError::NotDone(AttemptFailure::CircuitOpen { retry_in })),
        };
        let mut last = None;
        for endpoint in &self.inner.endpoints {
            match open(endpoint).await {
                Ok(response) => {
                    let address = endpoint.address.clone();
                    return Ok(response.bytes_stream().map(move |chunk| {
                        chunk.map_err(|error| Error::Unavailable {
                            attempts: 1,
                            last: AttemptFailure::ConnectionLost {
                                address: address.clone(),
                                reason: error.to_string(),
                            },
                        })
                    }));
                }
                Err(AttemptError::Final(error)) => return Err(error),
                Err(AttemptError::NotDone(failure) | AttemptError::OutcomeUnknown(failure)) => last = Some(failure),
            }
        }
        let last = last.unwrap_or(AttemptFailure::CircuitOpen { retry_in: Duration::ZERO });
        Err(Error::Unavailable { attempts: 1, last })
    }

    /// Sends a request to each agent in turn, retrying as far as the policy and the budget allow.
    pub(crate) fn send_with_retries<'a>(
        &'a self,
        request: &'a ApiRequest,
    ) -> BoxFuture<'a, Result<RawResponse, Error>> {
        Box::pin(async move {
            let policy = &self.inner.config.retry;
            let mut attempts = 0;
            loop {
                attempts += 1;
                let last = match self.try_each_agent(request).await {
                    Ok(reply) => {
                        self.inner.budget.lock().deposit();
                        return Ok(reply);
                    }
                    Err(AttemptError::Final(error)) => return Err(error),
                    Err(AttemptError::OutcomeUnknown(failure)) if !request.is_read() => {
                        return Err(Error::OutcomeUnknown(failure));
                    }
                    Err(AttemptError::NotDone(failure) | AttemptError::OutcomeUnknown(failure)) => failure,
                };
                let resting = matches!(last, AttemptFailure::CircuitOpen { .. });
                if resting || attempts >= policy.attempts_max || !self.inner.budget.lock().try_withdraw() {
                    return Err(Error::Unavailable { attempts, last });
                }

                let pause = policy.backoff_delay(attempts, rand::random());
                debug!(error = %last, attempt = attempts, pause_ms = pause.as_millis(), "request failed, retrying");
                tokio::time::sleep(pause).await;
            }
        })
    }

    /// Sends a read to each agent at most once, for callers that pace their own retries.
    pub(crate) async fn read_once(&self, request: &ApiRequest) -> Result<RawResponse, Error> {
        self.try_each_agent(request).await.map_err(|error| match error {
            AttemptError::Final(error) => error,
            AttemptError::NotDone(last) | AttemptError::OutcomeUnknown(last) => {
                Error::Unavailable { attempts: 1, last }
            }
        })
    }

    /// Tries each agent once until one responds, starting with the preferred one and skipping open circuit breakers.
    pub(crate) fn try_each_agent<'a>(
        &'a self,
        request: &'a ApiRequest,
    ) -> BoxFuture<'a, Result<RawResponse, AttemptError>> {
        Box::pin(async move {
            let endpoints = &self.inner.endpoints;
            let first = self.inner.preferred.load(Ordering::Relaxed);
            let mut last = None;
            let mut rest_min = Duration::MAX;
            for number in (first..endpoints.len()).chain(0..first) {
                let permit = match endpoints[number].try_acquire() {
                    Ok(permit) => permit,
                    Err(rest) => {
                        rest_min = rest_min.min(rest);
                        continue;
                    }
                };
                match permit.send_request(request).await {
                    Ok(reply) => {
                        self.inner.preferred.store(number, Ordering::Relaxed);
                        return Ok(reply);
                    }
                    Err(AttemptError::OutcomeUnknown(failure)) if !request.is_read() => {
                        return Err(AttemptError::OutcomeUnknown(failure));
                    }
                    Err(AttemptError::Final(error)) => return Err(AttemptError::Final(error)),
                    Err(error) => last = Some(error),
                }
            }
            Err(last.unwrap_or(AttemptError::NotDone(AttemptFailure::CircuitOpen { retry_in: rest_min })))
        })
    }
}

/// Decodes the JSON of a response.
pub(crate) fn decode_response<T: DeserializeOwned>(
    reply: &RawResponse,
    source: ResponseSource,
) -> Result<ApiQueryResponse<T>, Error> {
    Ok(ApiQueryResponse::new(decode_json(reply, &reply.body)?, &reply.headers, source))
}

/// Decodes `json`, which is the body of `reply` or a part of it.
pub(crate) fn decode_json<T: DeserializeOwned>(reply: &RawResponse, json: &[u8]) -> Result<T, Error> {
    serde_json::from_slice(json).map_err(|error| Error::Malformed {
        address: reply.address.clone(),
        reason: format!(
            "unexpected JSON ({error}); check that this is an agent's HTTP address, and that the agent is not newer \
             than this client"
        ),
    })
}
