//! `acl.login`: obtains the agent's token from an auth method, and keeps it valid.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::time::Duration;

use tokio::time::sleep;
use tracing::error;
use tribune_client::acl::LoginRequest;
use tribune_client::circuit_breaker::BreakerThresholds;
use tribune_client::{Client, ClientTls, Config};
use tribune_core::acl::TokenSecret;
use tribune_os::{PEM_FILE_BYTES_MAX, SECRET_FILE_BYTES_MAX, read_text_file};

use super::RunningNode;
use crate::config::list_dir;
use crate::config::settings::{LoginSettings, Settings};

/// Interval between checks whether the CA certificates for `acl.login.address` have changed.
const CA_CHECK_INTERVAL: Duration = Duration::from_secs(10);

impl RunningNode {
    /// Keeps the agent logged in, if so configured.
    pub(crate) async fn stay_logged_in(&self) {
        let settings = self.settings.load_full();
        let Some(login) = &settings.acl.login else { return };
        if self.parts.security.is_rehearsal() {
            return;
        }
        loop {
            let authorities = self.login_authorities(login);
            let rotated = async {
                while self.login_authorities(login) == authorities {
                    sleep(CA_CHECK_INTERVAL).await;
                }
            };
            let logged_in = async {
                let Err(error) = self.log_in_with(&settings, login, authorities.clone()).await;
                error!(error = format!("{error:#}"), "cannot log in at acl.login.address");
                pending().await
            };
            tokio::select! {
                () = rotated => {}
                () = Box::pin(logged_in) => {}
            }
        }
    }

    async fn log_in_with(
        &self,
        settings: &Settings,
        login: &LoginSettings,
        authorities: Vec<Vec<u8>>,
    ) -> anyhow::Result<Infallible> {
        let config = Config { fallback_responses_max: 0, breaker: BreakerThresholds::disabled(), ..Config::default() };
        let client = if let Some(address) = login.address.clone() {
            let domain = settings.dns.zone.domain.to_string();
            let server_name = Some(format!("server.{}.{}", settings.datacenter, domain.trim_end_matches('.')));
            let tls = ClientTls { authorities, server_name, ..ClientTls::default() };
            Client::new(Config { addresses: vec![address], tls, ..config })?
        } else {
            // The rules for clients, such as `allow_write_http_from`, do not apply to the agent itself.
            let api = self.parts.frontend.clone().for_nodes();
            let agent = api.into_agent(|_| {});
            Client::in_process(agent, config)?
        };

        let credential = || async {
            let path = &login.bearer_token_file;
            let file = path.clone();
            let token = tokio::task::spawn_blocking(move || read_text_file(file, SECRET_FILE_BYTES_MAX)).await?;
            let token = token.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
            let meta = [("node".to_owned(), settings.identity.name.to_string())].into();
            Ok(LoginRequest { auth_method: login.method.clone(), bearer_token: token.trim().to_owned(), meta })
        };
        let on_token = |secret: &str| self.parts.tokens.set_login_token(TokenSecret::new(secret));
        Ok(client.stay_logged_in(credential, on_token).await)
    }

    /// Returns the contents of the CA files. One that cannot be read is empty, which the client rejects.
    fn login_authorities(&self, login: &LoginSettings) -> Vec<Vec<u8>> {
        let settings = self.settings.load();
        let Some(files) = settings.tls.files.as_ref().filter(|_| login.address.is_some()) else { return Vec::new() };
        let in_dir = files.ca_path.iter().flat_map(|dir| list_dir(dir).unwrap_or_default());
        let read = |path| read_text_file(path, PEM_FILE_BYTES_MAX).unwrap_or_default().into_bytes();
        files.ca_file.iter().cloned().chain(in_dir).map(read).collect()
    }
}
