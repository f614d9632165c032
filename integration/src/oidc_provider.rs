//! An OpenID provider on the loopback address, which signs everyone in at once and can be told to misbehave.
//!
//! It checks the client secret, the redirect address and PKCE, and accepts a code once.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use serde_json::{Value, json};

use crate::http::Request;
use crate::node::merge_json;

/// The ID of the only client.
pub const CLIENT_ID: &str = "tribune";
/// Its secret.
pub const CLIENT_SECRET: &str = "secret-of-the-mock-client";

/// Time after which a silent connection is dropped.
const SILENCE: Duration = Duration::from_secs(5);

type FormFields = BTreeMap<String, String>;

/// A running provider. It stops when dropped.
pub struct MockProvider {
    address: SocketAddr,
    state: Arc<Mutex<ProviderState>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// What a test can change about the provider.
pub struct ProviderBehavior {
    /// Whether it responds to everything with 503.
    pub is_down: bool,
    /// Its response to a poll of the device flow.
    pub device: DeviceAnswer,
    /// Merged into the claims of each ID token.
    pub id_claims: Value,
    /// Merged into the header of each ID token.
    pub id_header: Value,
    /// Merged into the userinfo response.
    pub user_info: Value,
    /// Whether it signs with a key that it does not publish.
    pub hides_key: bool,
}

/// The progress of the device flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeviceAnswer {
    /// The client may not start one.
    Unsupported,
    /// The person has not decided.
    Pending,
    /// The polls are too frequent.
    SlowDown,
    /// The person has refused.
    Denied,
    /// The person has signed in.
    Approved,
}

/// What the provider sends a browser back with.
#[derive(Debug, Clone)]
pub struct ProviderRedirect {
    /// The parameter `state`.
    pub state: String,
    /// The parameter `code`.
    pub code: String,
}

struct ProviderState {
    issuer: String,
    behavior: ProviderBehavior,
    key: EcdsaKeyPair,
    key_id: String,
    /// The authorization request of each code that has not been used.
    codes: BTreeMap<String, FormFields>,
    key_fetches: usize,
}

impl MockProvider {
    /// Starts a provider on an ephemeral port.
    pub fn start() -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let state = Arc::new(Mutex::new(ProviderState {
            issuer: format!("http://{address}"),
            behavior: ProviderBehavior::default(),
            key: new_key()?,
            key_id: "first".to_owned(),
            codes: BTreeMap::new(),
            key_fetches: 0,
        }));
        let stop = Arc::new(AtomicBool::new(false));
        let served = state.clone();
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if stopped.load(Ordering::Relaxed) {
                    return;
                }
                // Ignore clients that disconnect.
                let _ = serve(&stream, &served);
            }
        });
        Ok(Self { address, state, stop, thread: Some(thread) })
    }

    /// Returns the body that creates an auth method for this provider, with the groups as `list.groups`.
    pub fn method(&self, name: &str, redirect_uris: &[&str]) -> Value {
        let config = json!({
            "OIDCDiscoveryURL": format!("http://{}", self.address),
            "OIDCClientID": CLIENT_ID,
            "OIDCClientSecret": CLIENT_SECRET,
            "AllowedRedirectURIs": redirect_uris,
            "JWTSupportedAlgs": ["ES256"],
            "ListClaimMappings": {"groups": "groups"},
        });
        json!({"Name": name, "Type": "oidc", "Config": config})
    }

    /// Visits an authorization URL as a browser would.
    pub fn authorize(&self, auth_url: &str) -> Result<ProviderRedirect> {
        let target = auth_url.strip_prefix(&format!("http://{}", self.address)).context("another provider's URL")?;
        let response = Request::new("GET", target).send(self.address)?;
        let location = response.header("location").with_context(|| response.text())?;
        let mut fields = parse_form(location.split_once('?').context("a redirect without a query")?.1);
        let state = fields.remove("state").context("no state")?;
        Ok(ProviderRedirect { state, code: fields.remove("code").context("no code")? })
    }

    /// Changes how it responds from now on.
    pub fn change(&self, change: impl FnOnce(&mut ProviderBehavior)) {
        change(&mut lock(&self.state).behavior);
    }

    /// Replaces the signing key with a new one that has this ID.
    pub fn rotate_key(&self, key_id: &str) -> Result<()> {
        let mut state = lock(&self.state);
        state.key = new_key()?;
        state.key_id = key_id.to_owned();
        Ok(())
    }

    /// Returns how often its keys were fetched.
    pub fn key_fetches(&self) -> usize {
        lock(&self.state).key_fetches
    }
}

impl Drop for MockProvider {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // Connect to wake the thread from `accept`. If that fails, the thread has already exited.
        let _ = TcpStream::connect(self.address);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Default for ProviderBehavior {
    fn default() -> Self {
        Self {
            is_down: false,
            device: DeviceAnswer::Pending,
            id_claims: json!({}),
            id_header: json!({}),
            user_info: json!({}),
            hides_key: false,
        }
    }
}

impl ProviderState {
    /// Returns the whole HTTP response to a request.
    fn respond(&mut self, path: &str, fields: &FormFields, authorization: &str) -> Result<String> {
        let is_client =
            authorization == format!("Basic {}", BASE64_STANDARD.encode([CLIENT_ID, CLIENT_SECRET].join(":")));
        if self.behavior.is_down {
            return Ok(json_response(503, &json!({})));
        }
        Ok(match path {
            "/.well-known/openid-configuration" => json_response(200, &self.document()),
            "/keys" => {
                self.key_fetches += 1;
                json_response(200, &self.key_set())
            }
            "/authorize" => self.authorize(fields),
            "/token" | "/device" if !is_client => refusal("invalid_client"),
            "/token" if fields.contains_key("device_code") => self.poll_device()?,
            "/token" => self.redeem_code(fields)?,
            "/device" => self.start_device(),
            "/userinfo" if authorization == "Bearer access-token" => {
                let mut claims = person();
                merge_json(&mut claims, &self.behavior.user_info);
                json_response(200, &claims)
            }
            _ => json_response(404, &json!({})),
        })
    }

    fn document(&self) -> Value {
        let url = |path: &str| format!("{}/{path}", self.issuer);
        json!({
            "issuer": self.issuer,
            "authorization_endpoint": url("authorize"),
            "token_endpoint": url("token"),
            "userinfo_endpoint": url("userinfo"),
            "device_authorization_endpoint": url("device"),
            "jwks_uri": url("keys"),
            "response_types_supported": ["code"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["ES256"],
        })
    }

    fn key_set(&self) -> Value {
        // An uncompressed point is a tag and two coordinates.
        let (x, y) = self.key.public_key().as_ref()[1..].split_at(32);
        json!({"keys": [{"kty": "EC", "crv": "P-256", "kid": self.key_id, "x": encode(x), "y": encode(y)}]})
    }

    fn authorize(&mut self, fields: &FormFields) -> String {
        let has_openid = field(fields, "scope").split(' ').any(|scope| scope == "openid");
        if !has_openid || field(fields, "client_id") != CLIENT_ID || field(fields, "code_challenge_method") != "S256" {
            return refusal("invalid_request");
        }
        let code = format!("code-{}", rand::random::<u64>());
        let pairs = [("code", code.as_str()), ("state", field(fields, "state"))];
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish();
        self.codes.insert(code, fields.clone());
        let location = format!("{}?{query}", field(fields, "redirect_uri"));
        format!("HTTP/1.1 302 Found\r\nLocation: {location}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
    }

    fn redeem_code(&mut self, fields: &FormFields) -> Result<String> {
        let Some(request) = self.codes.remove(field(fields, "code")) else { return Ok(refusal("invalid_grant")) };
        let challenge = encode(digest(&SHA256, field(fields, "code_verifier").as_bytes()));
        if challenge != field(&request, "code_challenge") || request.get("redirect_uri") != fields.get("redirect_uri") {
            return Ok(refusal("invalid_grant"));
        }
        self.issue_tokens(&json!({"nonce": field(&request, "nonce")}))
    }

    fn start_device(&self) -> String {
        if self.behavior.device == DeviceAnswer::Unsupported {
            return refusal("unauthorized_client");
        }
        let started = json!({
            "device_code": "device-code",
            "user_code": "ABCD-EFGH",
            "verification_uri": format!("{}/activate", self.issuer),
            "expires_in": 600,
            "interval": 1,
        });
        json_response(200, &started)
    }

    fn poll_device(&self) -> Result<String> {
        Ok(match self.behavior.device {
            DeviceAnswer::Unsupported => refusal("unauthorized_client"),
            DeviceAnswer::Pending => refusal("authorization_pending"),
            DeviceAnswer::SlowDown => refusal("slow_down"),
            DeviceAnswer::Denied => refusal("access_denied"),
            DeviceAnswer::Approved => self.issue_tokens(&json!({}))?,
        })
    }

    fn issue_tokens(&self, of_request: &Value) -> Result<String> {
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
        let mut claims = json!({"iss": self.issuer, "aud": CLIENT_ID, "iat": now, "exp": now + 600});
        for more in [&person(), of_request, &self.behavior.id_claims] {
            merge_json(&mut claims, more);
        }
        let mut header = json!({"alg": "ES256", "kid": self.key_id});
        merge_json(&mut header, &self.behavior.id_header);

        let message = [header, claims].map(|part| encode(part.to_string())).join(".");
        let key = if self.behavior.hides_key { &new_key()? } else { &self.key };
        let signature = key.sign(&SystemRandom::new(), message.as_bytes()).ok().context("cannot sign")?;
        let id_token = format!("{message}.{}", encode(signature));
        Ok(json_response(200, &json!({"access_token": "access-token", "token_type": "Bearer", "id_token": id_token})))
    }
}

/// Serves the one request of a connection.
fn serve(mut stream: &TcpStream, state: &Mutex<ProviderState>) -> Result<()> {
    stream.set_read_timeout(Some(SILENCE))?;
    let mut reader = BufReader::new(stream);
    let head: Vec<String> = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let header = |wanted: &str| {
        let mut headers = head.iter().filter_map(|line| line.split_once(": "));
        headers.find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map_or("", |(_, value)| value)
    };
    let mut body = String::new();
    reader.take(header("content-length").parse().unwrap_or(0)).read_to_string(&mut body)?;

    let target = head.first().and_then(|line| line.split(' ').nth(1)).context("no request line")?;
    let (path, form) = target.split_once('?').unwrap_or((target, &body));
    let response = lock(state).respond(path, &parse_form(form), header("authorization"))?;
    Ok(stream.write_all(response.as_bytes())?)
}

/// The claims of the one person that the provider knows.
fn person() -> Value {
    json!({"sub": "subject-1", "email": "user1@example.com", "email_verified": true, "groups": ["ops"]})
}

fn refusal(error: &str) -> String {
    json_response(400, &json!({"error": error}))
}

fn json_response(status: u16, body: &Value) -> String {
    let body = body.to_string();
    let head = format!("HTTP/1.1 {status} Status\r\nContent-Type: application/json\r\nConnection: close");
    format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn parse_form(text: &str) -> FormFields {
    form_urlencoded::parse(text.as_bytes()).into_owned().collect()
}

fn field<'a>(fields: &'a FormFields, name: &str) -> &'a str {
    fields.get(name).map_or("", String::as_str)
}

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

fn new_key() -> Result<EcdsaKeyPair> {
    EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).ok().context("cannot generate a key")
}

fn lock(state: &Mutex<ProviderState>) -> MutexGuard<'_, ProviderState> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}
