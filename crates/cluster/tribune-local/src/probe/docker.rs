//! Docker checks: run a command in a local container through the Docker daemon's API.

use std::error::Error as _;
use std::path::Path;

use reqwest::{Client, Method, Response, Url, redirect};
use serde_json::{Value, json};
use tribune_core::{CheckDefinition, CheckKind};

use super::api_client::{build_client, client_builder};
use super::script::result_of;
use super::shortage::ResourceShortage;
use super::tls::ProbeTls;
use super::{ProbeAttempt, ProbeResult, error_chain};
use crate::program::OutputTail;

/// Path of the Docker daemon's socket.
pub(crate) const SOCKET: &str = "/var/run/docker.sock";

/// Runs commands in containers.
pub(super) struct DockerProbe {
    daemon: Client,
}

/// The reason that a command has no exit code.
enum DockerFailure {
    Shortage(ResourceShortage),
    Other(String),
}

/// A position in the output of a command without a terminal. Docker sends stdout and stderr in frames, whose header has
/// the number of the stream, three zero bytes, and the length of the payload.
#[derive(Default)]
struct DockerFrames {
    /// The part of the next header that has arrived.
    header: Vec<u8>,
    payload_left: usize,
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
    pub(super) async fn probe(&self, definition: &CheckDefinition, bytes_max: usize) -> ProbeAttempt {
        match self.run_program(definition, bytes_max).await {
            Ok((exit_code, output)) => Ok(result_of(exit_code, output)),
            Err(DockerFailure::Shortage(shortage)) => Err(shortage),
            Err(DockerFailure::Other(reason)) => {
                let container = &definition.docker_container_id;
                Ok(ProbeResult::critical(format!("cannot run the check in container {container}: {reason}")))
            }
        }
    }

    async fn run_program(
        &self,
        definition: &CheckDefinition,
        bytes_max: usize,
    ) -> Result<(Option<i32>, String), DockerFailure> {
        // With a terminal, programs such as psql start a pager or a prompt, and wait for a key.
        let program = json!({"AttachStdout": true, "AttachStderr": true, "Tty": false, "Cmd": definition.script_args});
        let created = self.call(["containers", &definition.docker_container_id, "exec"], Some(program)).await?;
        let created: Value = created.json().await?;
        let id = created["Id"].as_str().ok_or_else(|| DockerFailure::Other("Docker returned no exec id".to_owned()))?;

        let mut output = self.call(["exec", id, "start"], Some(json!({"Detach": false, "Tty": false}))).await?;
        let mut frames = DockerFrames::default();
        let mut tail = OutputTail::new(bytes_max);
        while let Some(bytes) = output.chunk().await? {
            frames.copy_payloads(&bytes, &mut tail);
        }

        let ended: Value = self.call(["exec", id, "json"], None).await?.json().await?;
        let exit_code = ended["ExitCode"].as_i64().and_then(|code| i32::try_from(code).ok());
        Ok((exit_code, tail.into_text()))
    }

    /// Sends a POST if there is a body, otherwise a GET.
    async fn call(&self, path: [&str; 3], body: Option<Value>) -> Result<Response, DockerFailure> {
        let mut url = Url::parse("http://docker").map_err(|error| DockerFailure::Other(error.to_string()))?;
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.extend(path);
        }

        let request = match &body {
            Some(body) => self.daemon.request(Method::POST, url).json(body),
            None => self.daemon.request(Method::GET, url),
        };
        let response = request.send().await?;
        if response.status().is_success() {
            return Ok(response);
        }

        let status = response.status();
        let refusal: Value = response.json().await.unwrap_or_default();
        let reason = refusal["message"].as_str().map_or_else(|| format!("Docker returned {status}"), str::to_owned);
        Err(DockerFailure::Other(reason))
    }
}

impl From<reqwest::Error> for DockerFailure {
    fn from(error: reqwest::Error) -> Self {
        let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
        let shortage = causes.find_map(|cause| ResourceShortage::of(cause.downcast_ref()?));
        match shortage {
            Some(shortage) => Self::Shortage(shortage),
            None => Self::Other(error_chain(&error.without_url())),
        }
    }
}

impl DockerFrames {
    /// Adds the payloads in the next part of the stream to `output`. A part can end anywhere in a frame.
    fn copy_payloads(&mut self, mut bytes: &[u8], output: &mut OutputTail) {
        while let Some((&byte, rest)) = bytes.split_first() {
            if self.payload_left > 0 {
                let (payload, rest) = bytes.split_at(bytes.len().min(self.payload_left));
                output.push(payload);
                self.payload_left -= payload.len();
                bytes = rest;
                continue;
            }
            self.header.push(byte);
            bytes = rest;
            if let [_stream, _, _, _, a, b, c, d] = self.header[..] {
                self.payload_left = u32::from_be_bytes([a, b, c, d]) as usize;
                self.header.clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixListener;

    use super::*;
    use crate::probe::ProbeCredentials;

    /// A line on stdout and one on stderr.
    const OUTPUT: &str = "\x01\0\0\0\0\0\0\x04out\n\x02\0\0\0\0\0\0\x06error\n";

    /// Responds with these documents in turn, and returns the requests.
    async fn serve_responses(listener: UnixListener, responses: [(&str, &str); 3]) -> Vec<String> {
        let mut requests = Vec::new();
        for (status, body) in responses {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            // A request ends with its JSON body, or a GET with its headers.
            while !(request.ends_with(b"}") || request.starts_with(b"GET") && request.ends_with(b"\r\n\r\n")) {
                request.push(client.read_u8().await.unwrap());
            }
            requests.push(String::from_utf8(request).unwrap());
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
    async fn a_command_gets_no_terminal_and_its_exit_code_sets_the_status() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("docker.sock");
        let daemon = UnixListener::bind(&socket).unwrap();
        let probe = DockerProbe::new(&ProbeTls::new(ProbeCredentials::default()), &socket).unwrap();
        let responses = [("201 Created", r#"{"Id":"e1"}"#), ("200 OK", OUTPUT), ("200 OK", r#"{"ExitCode":1}"#)];
        let definition = definition();
        let (result, requests) = tokio::join!(probe.probe(&definition, 100), serve_responses(daemon, responses));
        let result = result.unwrap();
        assert_eq!((result.status.as_str(), result.output.as_str()), ("warning", "out\nerror\n"));
        let expected =
            ["POST /containers/web%2F1/exec HTTP/1.1", "POST /exec/e1/start HTTP/1.1", "GET /exec/e1/json HTTP/1.1"];
        assert_eq!(requests.iter().flat_map(|request| request.lines().next()).collect::<Vec<_>>(), expected);
        assert!(requests[..2].iter().all(|request| request.contains(r#""Tty":false"#)), "{requests:?}");
    }

    #[test]
    fn frames_can_be_split_anywhere() {
        let stream = format!("\x01\0\0\0\0\0\0\0{OUTPUT}\x01\0\0\0\0\0\x01\x01{}", "x".repeat(257));
        for size in 1..=stream.len() {
            let mut frames = DockerFrames::default();
            let mut tail = OutputTail::new(1000);
            for part in stream.as_bytes().chunks(size) {
                frames.copy_payloads(part, &mut tail);
            }
            assert_eq!(tail.into_text(), format!("out\nerror\n{}", "x".repeat(257)), "parts of {size} bytes");
        }
    }

    #[tokio::test]
    async fn missing_docker_socket_is_reported_in_output() {
        let directory = tempfile::tempdir().unwrap();
        let probe =
            DockerProbe::new(&ProbeTls::new(ProbeCredentials::default()), &directory.path().join("none")).unwrap();
        let result = probe.probe(&definition(), 100).await.unwrap();
        assert_eq!(result.status.as_str(), "critical");
        assert!(result.output.starts_with("cannot run the check in container web/1: "), "{}", result.output);
        assert!(result.output.contains("No such file"), "{}", result.output);
    }
}
