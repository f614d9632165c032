//! `acl.login`: obtains the agent's token from an auth method, and keeps it valid.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::error;
use tribune_api::in_process::InProcessAgent;
use tribune_client::acl::LoginRequest;
use tribune_client::circuit_breaker::BreakerThresholds;
use tribune_client::{Client, ClientTls, Config};
use tribune_core::NodeName;
use tribune_core::acl::TokenSecret;
use tribune_os::{PEM_FILE_BYTES_MAX, SECRET_FILE_BYTES_MAX, read_text_file};

use super::agent_tokens::AgentTokenStore;
use crate::config::list_dir;
use crate::config::settings::{LoginSettings, TlsSettings};

/// Interval between checks whether the CA certificates for `acl.login.address` have changed.
const CA_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The service that keeps the agent logged in.
pub(crate) struct AgentLogin {
    pub(crate) login: LoginSettings,
    pub(crate) node: NodeName,
    /// The name in the certificate of the server at `acl.login.address`.
    pub(crate) server_name: String,
    pub(crate) tls: watch::Receiver<TlsSettings>,
    /// This agent's API, without the rules for clients, such as `allow_write_http_from`.
    pub(crate) own_api: InProcessAgent,
    pub(crate) tokens: Arc<AgentTokenStore>,
}

impl AgentLogin {
    /// Never returns.
    pub(crate) async fn run(self) {
        loop {
            let authorities = self.login_authorities();
            let rotated = async {
                while self.login_authorities() == authorities {
                    sleep(CA_CHECK_INTERVAL).await;
                }
            };
            let logged_in = async {
                let Err(error) = self.log_in_with(authorities.clone()).await;
                error!(error = format!("{error:#}"), "cannot log in at acl.login.address");
                pending().await
            };
            tokio::select! {
                () = rotated => {}
                () = Box::pin(logged_in) => {}
            }
        }
    }

    async fn log_in_with(&self, authorities: Vec<Vec<u8>>) -> anyhow::Result<Infallible> {
        let login = &self.login;
        let config = Config { fallback_responses_max: 0, breaker: BreakerThresholds::disabled(), ..Config::default() };
        let client = if let Some(address) = login.address.clone() {
            let server_name = Some(self.server_name.clone());
            let tls = ClientTls { authorities, server_name, ..ClientTls::default() };
            Client::new(Config { addresses: vec![address], tls, ..config })?
        } else {
            Client::in_process(self.own_api.clone(), config)?
        };

        let credential = || async {
            let path = &login.bearer_token_file;
            let file = path.clone();
            let token = tokio::task::spawn_blocking(move || read_text_file(file, SECRET_FILE_BYTES_MAX)).await?;
            let token = token.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
            let meta = [("node".to_owned(), self.node.to_string())].into();
            Ok(LoginRequest { auth_method: login.method.clone(), bearer_token: token.trim().to_owned(), meta })
        };
        let on_token = |secret: &str| self.tokens.set_login_token(TokenSecret::new(secret));
        client.stay_logged_in(credential, on_token).await
    }

    /// Returns the contents of the CA files. One that cannot be read is empty, which the client rejects.
    fn login_authorities(&self) -> Vec<Vec<u8>> {
        if self.login.address.is_none() {
            return Vec::new();
        }
        let Some(files) = self.tls.borrow().files.clone() else { return Vec::new() };
        let in_dir = files.ca_path.iter().flat_map(|dir| list_dir(dir).unwrap_or_default());
        let read = |path| read_text_file(path, PEM_FILE_BYTES_MAX).unwrap_or_default().into_bytes();
        files.ca_file.iter().cloned().chain(in_dir).map(read).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::future::ready;
    use std::path::Path;

    use bytes::Bytes;
    use parking_lot::Mutex;
    use serde_json::{Value, json};
    use tribune_net::TlsFiles;

    use super::*;
    use crate::config::settings::{AgentTokenPurpose, AgentTokenSet};
    use crate::supervisor::fixtures::{eventually, node, while_running};

    /// Returns a login with the files `bearer` and `ca.pem` in `dir`, and the requests that its API has granted.
    fn login_in(dir: &Path) -> (AgentLogin, Arc<Mutex<Vec<Value>>>) {
        let requests = Arc::new(Mutex::new(Vec::<Value>::new()));
        let granted = requests.clone();
        let own_api = InProcessAgent::new(move |request: http::Request<Bytes>| {
            if request.uri().path() == "/v1/acl/login" {
                granted.lock().push(serde_json::from_slice(request.body()).unwrap());
            }
            ready(http::Response::new(Bytes::from_static(br#"{"SecretID": "granted"}"#)))
        });
        let files = Some(TlsFiles { ca_file: Some(dir.join("ca.pem")), ..TlsFiles::default() });
        let login = AgentLogin {
            login: LoginSettings { method: "pods".to_owned(), bearer_token_file: dir.join("bearer"), address: None },
            node: node(1).name,
            server_name: "server.dc1.consul".to_owned(),
            tls: watch::Sender::new(TlsSettings { files, ..TlsSettings::default() }).subscribe(),
            own_api,
            tokens: Arc::new(AgentTokenStore::open(AgentTokenSet::default(), None).unwrap()),
        };
        (login, requests)
    }

    #[tokio::test(start_paused = true)]
    async fn the_agent_logs_in_once_as_soon_as_its_credential_exists() {
        let dir = tempfile::tempdir().unwrap();
        let (login, requests) = login_in(dir.path());
        let tokens = login.tokens.clone();
        let token = || tokens.load().get(AgentTokenPurpose::Agent).map(|secret| secret.expose_secret().to_owned());
        while_running(login.run(), async {
            sleep(CA_CHECK_INTERVAL).await;
            assert_eq!(token(), None);
            fs::write(dir.path().join("bearer"), "jwt\n").unwrap();
            eventually("the agent has a token", || token().as_deref() == Some("granted")).await;

            // A login through the own API does not depend on the CA.
            fs::write(dir.path().join("ca.pem"), "another CA").unwrap();
            sleep(CA_CHECK_INTERVAL * 3).await;
        })
        .await;
        assert_eq!(*requests.lock(), [json!({"AuthMethod": "pods", "BearerToken": "jwt", "Meta": {"node": "n1"}})]);
    }

    #[test]
    fn a_login_at_an_address_sees_each_change_of_the_ca_file() {
        let dir = tempfile::tempdir().unwrap();
        let (mut login, _) = login_in(dir.path());
        login.login.address = Some("https://127.0.0.1:8501".parse().unwrap());
        assert_eq!(login.login_authorities(), [Vec::<u8>::new()], "a missing file must not select the system's CAs");
        for content in ["first", "second"] {
            fs::write(dir.path().join("ca.pem"), content).unwrap();
            assert_eq!(login.login_authorities(), [content.as_bytes().to_vec()]);
        }
    }
}
