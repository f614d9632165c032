//! A person's login at an identity provider: in a browser on this host, or with a code that they type on any device.
//!
//! Only the servers talk to the provider. Prompts go to standard error.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::time::{sleep, timeout};
use tribune_api::QueryParameters;
use tribune_client::acl::{
    AuthUrlRequest, DevicePollRequest, DeviceSignIn, DeviceSignInRequest, OidcCallbackRequest, SignInMethod,
    SignInMethods, TokenEntry,
};
use tribune_client::{Client, Error};

use super::loopback::{CALLBACK_PATH, CallbackListener};
use crate::cli::output::{error_text, format_table, replace_controls, row};

/// The time for which the servers accept the completion of a login.
const LOGIN_LIFETIME: Duration = Duration::from_mins(10);

/// What RFC 8628 adds to the interval of polling when the provider asks for it.
const SLOW_DOWN_STEP: Duration = Duration::from_secs(5);

const TIMED_OUT: &str = "Error logging in: the login was not completed in time. Run tribune login again";

/// The flags of a login at an identity provider.
#[derive(Debug, clap::Args)]
pub(super) struct SingleSignOnArguments {
    /// How to log in at the provider: in a browser on this host, or with a code on any device. The default is the
    /// browser, except over SSH and without a display.
    #[arg(long, value_enum, conflicts_with = "bearer_token_file")]
    pub(super) flow: Option<LoginFlow>,
    /// Address on which to receive the browser. The auth method must list http://ADDRESS/oidc/callback.
    #[arg(long, value_name = "ADDRESS", default_value = "localhost:8550", value_parser = parse_listen_address)]
    oidc_callback_listen_addr: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum LoginFlow {
    Browser,
    Device,
}

/// One attempt to log in.
pub(super) struct ProviderLogin<'a> {
    pub(super) client: Client,
    pub(super) datacenter: Option<&'a str>,
    pub(super) method: String,
    pub(super) meta: BTreeMap<String, String>,
    /// The secret that keeps anyone who sees the provider's response from completing the login.
    pub(super) client_nonce: String,
}

fn parse_listen_address(text: &str) -> Result<String, &'static str> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0) => Ok(text.to_owned()),
        _ => Err("expected HOST:PORT, such as localhost:8550"),
    }
}

/// Returns the name of the only method for single sign-on. Otherwise the error lists the choices.
pub(super) async fn find_method(client: &Client, datacenter: Option<&str>) -> anyhow::Result<String> {
    let listed = client.sign_in_methods(datacenter).await;
    let SignInMethods { methods, primary_error } = listed.map_err(|error| failed(&error))?;
    match (methods.as_slice(), primary_error) {
        ([only], _) => Ok(only.name.clone()),
        ([], Some(reason)) => bail!("Error logging in: cannot list the auth methods of the primary: {reason}"),
        ([], None) => bail!(
            "There is no auth method for single sign-on. Create one with tribune acl auth-method create -type=oidc, or \
             pass -method, -bearer-token-file and -token-sink-file"
        ),
        (several, _) => {
            let describe = |method: &SignInMethod| row([&method.name, &method.display_name]);
            let table = format_table(&["Method", "Description"], several.iter().map(describe));
            bail!("Choose an auth method with -method:\n\n{}", table.trim_end())
        }
    }
}

impl ProviderLogin<'_> {
    /// Leads the person through the login, and returns their token.
    pub(super) async fn run(&self, arguments: &SingleSignOnArguments) -> anyhow::Result<TokenEntry> {
        let has_browser = has_browser(|variable| std::env::var_os(variable).is_some_and(|value| !value.is_empty()));
        let preferred = if has_browser { LoginFlow::Browser } else { LoginFlow::Device };
        if arguments.flow.unwrap_or(preferred) == LoginFlow::Device {
            if let Some(started) = self.start_on_device().await? {
                return self.wait_for_device(&started).await;
            }
            ensure!(arguments.flow.is_none(), "The provider does not offer the device flow. Use -flow=browser");
        }
        self.use_browser(&arguments.oidc_callback_listen_addr, has_browser).await
    }

    async fn use_browser(&self, address: &str, has_browser: bool) -> anyhow::Result<TokenEntry> {
        let listener = CallbackListener::bind(address).await.with_context(|| {
            format!(
                "cannot listen on {address}; end any other tribune login, or use -flow=device or \
                 -oidc-callback-listen-addr"
            )
        })?;
        let request = AuthUrlRequest {
            auth_method: self.method.clone(),
            redirect_uri: format!("http://{address}{CALLBACK_PATH}"),
            client_nonce: self.client_nonce.clone(),
            meta: self.meta.clone(),
        };
        let url = self.client.start_sign_in(&request, self.datacenter).await.map_err(|error| failed(&error))?;
        let query = url.split_once('?').and_then(|(_, query)| QueryParameters::parse(query).ok());
        let state =
            query.as_ref().and_then(|query| query.get("state")).context("the provider's address has no state")?;

        if !has_browser {
            let port = address.rsplit(':').next().unwrap_or_default();
            eprintln!("If your browser is on another host, first run there: ssh -L {port}:{address} THIS_HOST");
        }
        eprintln!("Log in at this address:\n\n    {}\n", replace_controls(&url));
        if has_browser {
            open_browser(url.clone());
        }

        let callback = timeout(LOGIN_LIFETIME, listener.receive(state)).await.ok().context(TIMED_OUT)??;
        let token = self.redeem_code(state, &callback.parameters).await;
        match &token {
            Ok(token) => {
                callback.respond(&format!("Logged in as {}. You can close this tab.", token.user_name())).await
            }
            Err(error) => callback.respond(&format!("{error:#}")).await,
        }
        token
    }

    async fn redeem_code(&self, state: &str, callback: &QueryParameters) -> anyhow::Result<TokenEntry> {
        if let Some(error) = callback.get("error") {
            let description = callback.get_non_empty("error_description").map(|text| format!(" ({text})"));
            let reason = replace_controls(&format!("{error}{}", description.unwrap_or_default()));
            bail!("Error logging in: the provider responded with {reason}");
        }
        let request = OidcCallbackRequest {
            auth_method: self.method.clone(),
            state: state.to_owned(),
            code: callback.get("code").unwrap_or_default().to_owned(),
            client_nonce: self.client_nonce.clone(),
        };
        self.client.finish_sign_in(&request, self.datacenter).await.map_err(|error| failed(&error))
    }

    /// Returns `None` if the provider has no device flow.
    async fn start_on_device(&self) -> anyhow::Result<Option<DeviceSignIn>> {
        let request = DeviceSignInRequest {
            auth_method: self.method.clone(),
            client_nonce: self.client_nonce.clone(),
            meta: self.meta.clone(),
        };
        self.client.start_device_sign_in(&request, self.datacenter).await.map_err(|error| failed(&error))
    }

    async fn wait_for_device(&self, started: &DeviceSignIn) -> anyhow::Result<TokenEntry> {
        let url = started.verification_uri_complete.as_ref().unwrap_or(&started.verification_uri);
        eprintln!(
            "Log in at this address, on any device, with the code {}:\n\n    {}\n",
            replace_controls(&started.user_code),
            replace_controls(url)
        );
        let lifetime = Duration::from_secs(started.expires_in_seconds).min(LOGIN_LIFETIME);
        timeout(lifetime, self.poll(started)).await.ok().context(TIMED_OUT)?
    }

    async fn poll(&self, started: &DeviceSignIn) -> anyhow::Result<TokenEntry> {
        let request = DevicePollRequest {
            auth_method: self.method.clone(),
            state: started.state.clone(),
            client_nonce: self.client_nonce.clone(),
        };
        let mut interval = Duration::from_secs(started.interval_seconds.max(1));
        loop {
            sleep(interval).await;
            match self.client.poll_device_sign_in(&request, self.datacenter).await {
                Ok(poll) => {
                    if let Some(token) = poll.token {
                        return Ok(token);
                    }
                    if poll.slow_down {
                        interval = interval.saturating_add(SLOW_DOWN_STEP);
                    }
                }
                // A poll may be repeated, and the person should not have to start again after a short outage.
                Err(error) if is_transient(&error) => eprintln!("{}; retrying", failed(&error)),
                Err(error) => return Err(failed(&error)),
            }
        }
    }
}

/// Returns whether a browser that this process opens would be in front of the person.
fn has_browser(is_set: impl Fn(&str) -> bool) -> bool {
    let is_remote = is_set("SSH_CONNECTION") || is_set("SSH_TTY");
    // The last one is what a terminal application on macOS passes on.
    let displays = ["BROWSER", "DISPLAY", "WAYLAND_DISPLAY", "WSL_DISTRO_NAME", "__CFBundleIdentifier"];
    !is_remote && displays.into_iter().any(is_set)
}

/// Uses a thread, because opening a text browser blocks until the person quits it.
fn open_browser(url: String) {
    tokio::task::spawn_blocking(move || {
        if let Err(error) = webbrowser::open(&url) {
            eprintln!("Cannot open a browser, so open that address yourself: {error}");
        }
    });
}

fn is_transient(error: &Error) -> bool {
    matches!(error, Error::Unavailable { .. } | Error::OutcomeUnknown(_) | Error::Refused { status: 429 | 500.., .. })
}

/// The servers write their reasons for the person. A denial is not about a token, so it gets no advice about one.
fn failed(error: &Error) -> anyhow::Error {
    let reason = match error.error_response() {
        Some((404, _)) => "the agent or its servers run a version without single sign-on".to_owned(),
        Some((_, message)) => replace_controls(message),
        None => error_text(error),
    };
    anyhow::anyhow!("Error logging in: {reason}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_browser_needs_a_display_and_no_ssh() {
        let with = |variables: &[&str]| has_browser(|name| variables.contains(&name));
        assert!(with(&["DISPLAY"]) && with(&["WAYLAND_DISPLAY"]) && with(&["BROWSER"]));
        assert!(!with(&["DISPLAY", "SSH_CONNECTION"]));
        assert!(!with(&[]));
    }
}
