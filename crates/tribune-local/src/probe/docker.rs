//! Docker checks: run a command in a local container through the Docker daemon's API.

use std::path::Path;

use reqwest::{Client, Method, Response, Url, redirect};
use serde_json::{Value, json};
use tribune_core::{CheckDefinition, CheckKind};

use super::api_client::{build_client, client_builder};
use super::script::result_of;
use super::tls::ProbeTls;
use super::{ProbeResult, error_chain};
use crate::program::OutputTail;

/// Path of the Docker daemon's socket.
pub(crate) const SOCKET: &str = "/var/run/docker.sock";

/// Runs commands in containers.
pub(super) struct DockerProbe {
    daemon: Client,
}

/// Returns the reason why this host currently cannot run the check. It is still scheduled, because Docker may start
/// later.
pub(crate) fn find_obstacle(kind: CheckKind) -> Option<String> {
    let is_missing = kind == CheckKind::Docker && !Path::new(SOCKET).exists();
    is_missing.then(|| format!("Docker is not running on this host: {SOCKET} does not exist"))
}

impl DockerProbe {
    pub(super) fn new(tls: &ProbeTls, socket: &Path) -> Result<Self, String> {
        Ok(Self { daemon: build_client(client_builder(tls)?.redirect(redirect::Policy::none()).unix_socket(socket))? })
    }

    /// Runs a check's command. On timeout the command keeps running, because the daemon cannot kill it.
    pub(super) async fn probe(&self, definition: &CheckDefinition, bytes_max: usize) -> ProbeResult {
        match self.run_program(definition, bytes_max).await {
            Ok((exit_code, output)) => result_of(exit_code, output),
            Err(reason) => {
                let container = &definition.docker_container_id;
                ProbeResult::critical(format!("cannot run the check in container {container}: {reason}"))
            }
        }
    }

    async fn run_program(
        &self,
        definition: &CheckDefinition,
        bytes_max: usize,
    ) -> Result<(Option<i32>, String), String> {
        // With a TTY the output is a raw stream; without one it is framed.
        let program = json!({"AttachStdout": true, "AttachStderr": true, "Tty": true, "Cmd": definition.script_args});
        let created = self.call(["containers", &definition.docker_container_id, "exec"], Some(program)).await?;
        let created: Value = created.json().await.map_err(|error| error_chain(&error))?;
        let id = created["Id"].as_str().ok_or("Docker returned no exec id")?;
        let mut output = self.call(["exec", id, "start"], Some(json!({"Detach": false, "Tty": true}))).await?;
        let mut tail = OutputTail::new(bytes_max);
        while let Some(bytes) = output.chunk().await.map_err(|error| error_chain(&error))? {
            tail.push(&bytes);
        }
        let ended = self.call(["exec", id, "json"], None).await?;
        let ended: Value = ended.json().await.map_err(|error| error_chain(&error))?;
        let exit_code = ended["ExitCode"].as_i64().and_then(|code| i32::try_from(code).ok());
        Ok((exit_code, tail.into_text().replace("\r\n", "\n")))
    }

    /// Sends a POST if there is a body, otherwise a GET.
    async fn call(&self, path: [&str; 3], body: Option<Value>) -> Result<Response, String> {
        let mut url = Url::parse("http://docker").map_err(|error| error.to_string())?;
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.extend(path);
        }

        let request = match &body {
            Some(body) => self.daemon.request(Method::POST, url).json(body),
            None => self.daemon.request(Method::GET, url),
        };
        let response = request.send().await.map_err(|error| error_chain(&error.without_url()))?;
        if response.status().is_success() {
            return Ok(response);
        }

        let status = response.status();
        let refusal: Value = response.json().await.unwrap_or_default();
        Err(refusal["message"].as_str().map_or_else(|| format!("Docker returned {status}"), str::to_owned))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixListener;

    use super::*;
    use crate::probe::ProbeCredentials;

    /// Responds with these documents in turn, and returns the requests.
    async fn serve_responses(listener: UnixListener, responses: [(&str, &str); 3]) -> Vec<String> {
        let mut requests = Vec::new();
        for (status, body) in responses {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 4096];
            let length = client.read(&mut request).await.unwrap();
            requests.push(String::from_utf8_lossy(&request[..length]).lines().next().unwrap_or_default().to_owned());
            let length = body.len();
            let response = format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}");
            client.write_all(response.as_bytes()).await.unwrap();
        }
        requests
    }

    fn definition() -> CheckDefinition {
        let script_args = ["true".into()].into();
        CheckDefinition { docker_container_id: "web/1".into(), script_args, ..CheckDefinition::default() }
    }

    #[tokio::test]
    async fn container_exit_code_sets_status() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let daemon = UnixListener::bind(&socket).unwrap();
        let probe = DockerProbe::new(&ProbeTls::new(ProbeCredentials::default()), &socket).unwrap();
        let responses =
            [("201 Created", r#"{"Id":"e1"}"#), ("200 OK", "so\r\nso\r\n"), ("200 OK", r#"{"ExitCode":1}"#)];
        let definition = definition();
        let (result, requests) = tokio::join!(probe.probe(&definition, 100), serve_responses(daemon, responses));
        assert_eq!((result.status.as_str(), result.output.as_str()), ("warning", "so\nso\n"));
        let expected =
            ["POST /containers/web%2F1/exec HTTP/1.1", "POST /exec/e1/start HTTP/1.1", "GET /exec/e1/json HTTP/1.1"];
        assert_eq!(requests, expected);
    }

    #[tokio::test]
    async fn missing_docker_socket_is_reported_in_output() {
        let directory = tempfile::tempdir().unwrap();
        let probe =
            DockerProbe::new(&ProbeTls::new(ProbeCredentials::default()), &directory.path().join("none")).unwrap();
        let result = probe.probe(&definition(), 100).await;
        assert_eq!(result.status.as_str(), "critical");
        assert!(result.output.starts_with("cannot run the check in container web/1: "), "{}", result.output);
        assert!(result.output.contains("No such file"), "{}", result.output);
    }
}
