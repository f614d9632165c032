//! Keeps requests that Consul forwards to another datacenter away from an idle Consul there.
//!
//! An idle Consul acknowledges writes that Tribune never sees, and cannot refuse them without refusing Tribune's own
//! updates. So the sender reads the marker of the destination before and after each write:
//!
//! | Marker | Before the write | After it |
//! |---|---|---|
//! | Absent | It is sent | It is in any later snapshot, so it is acknowledged |
//! | Announced | It is held | The same |
//! | Switching, switched | It is held | Its outcome is unknown |
//!
//! The leader takes its final snapshot only after it has replaced the announcement, and leaves the writes in flight
//! time to end before that. Only a write that outlasted both a switch and its `undo` could be acknowledged wrongly.

mod destinations;

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use tokio::time::{Instant, sleep};
use tracing::debug;

pub(crate) use self::destinations::key_read_destination;
use crate::consul_api::ConsulApi;
use crate::marker::SwitchPhase;

/// Maximum time for which a request is held: three times the longest pause that a leader allows.
pub(crate) const HOLD_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval at which a held request reads the marker again.
pub(crate) const MARKER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of reads of the marker after a write.
const CONFIRMATION_ATTEMPTS: usize = 3;

impl ConsulApi {
    /// Waits until Consul accepts writes in all `datacenters`. Returns the refusal of the write if it does not by
    /// `deadline`. Cancel safe.
    pub(crate) async fn wait_until_writable(&self, datacenters: &[String], deadline: Instant) -> Option<Response> {
        for datacenter in datacenters {
            let mut held_in = None;
            loop {
                match self.read_phase(Some(datacenter)).await {
                    Ok(SwitchPhase::Absent) => break,
                    Ok(phase) => held_in = Some(phase),
                    // Consul does not respond for a moment while `undo` restores its snapshot.
                    Err(_) if held_in.is_some() => {}
                    Err(reason) => return Some(unknown_registry(datacenter, &reason)),
                }
                if Instant::now() >= deadline {
                    return Some(held_too_long(datacenter, held_in));
                }
                debug!(dc = datacenter, phase = ?held_in, "holding a write because Consul may be idle there");
                sleep(MARKER_POLL_INTERVAL).await;
            }
        }
        None
    }

    /// Returns Consul's `response` to a write, if no switch in `datacenters` can have missed it.
    pub(crate) async fn confirm_write(&self, datacenters: &[String], response: Response) -> Response {
        if response.status().is_server_error() {
            return response;
        }
        for datacenter in datacenters {
            let reason = match self.read_phase_patiently(datacenter).await {
                Ok(SwitchPhase::Absent | SwitchPhase::Announced) => continue,
                Ok(SwitchPhase::Switching | SwitchPhase::Switched) => "it began to switch meanwhile".to_owned(),
                Err(reason) => format!("it may have switched meanwhile ({reason})"),
            };
            debug!(dc = datacenter, reason, "withholding the response to a write that a switch may have missed");
            let text = format!("the request may or may not take effect in datacenter {datacenter}, because {reason}");
            return (StatusCode::INTERNAL_SERVER_ERROR, text).into_response();
        }
        response
    }

    /// Returns whether a read of keys or sessions in `datacenter` should wait for a route that is about to open.
    /// The idle Consul shows another session on each lock, so its holder would give it up.
    ///
    /// That route opens with the switch of `awaited`, or of this datacenter if that is `None`.
    pub(crate) async fn should_hold_key_read(&self, datacenter: &str, awaited: Option<&str>) -> bool {
        match self.read_phase(Some(datacenter)).await {
            Ok(SwitchPhase::Switching) => true,
            Ok(SwitchPhase::Switched) => self.read_phase(awaited).await.is_ok_and(|it| it != SwitchPhase::Absent),
            Ok(SwitchPhase::Absent | SwitchPhase::Announced) | Err(_) => false,
        }
    }

    async fn read_phase_patiently(&self, datacenter: &str) -> Result<SwitchPhase, String> {
        for _ in 1..CONFIRMATION_ATTEMPTS {
            if let Ok(phase) = self.read_phase(Some(datacenter)).await {
                return Ok(phase);
            }
            sleep(MARKER_POLL_INTERVAL).await;
        }
        self.read_phase(Some(datacenter)).await
    }
}

/// Has the status with which Consul reports a datacenter that it does not reach, and quotes its message.
fn unknown_registry(datacenter: &str, reason: &str) -> Response {
    debug!(dc = datacenter, reason, "refusing a write because the marker of its datacenter cannot be read");
    let text = format!("the request was not sent: cannot tell which registry is in charge of {datacenter}: {reason}");
    (StatusCode::INTERNAL_SERVER_ERROR, text).into_response()
}

fn held_too_long(datacenter: &str, phase: Option<SwitchPhase>) -> Response {
    debug!(dc = datacenter, ?phase, "refusing a held write because Consul may still be idle in its datacenter");
    let reason = if phase == Some(SwitchPhase::Switched) {
        format!(
            "Tribune is in charge of {datacenter}, and only its idle Consul can be reached from here. Send the request \
             to an agent in {datacenter}, or switch the other datacenters too with tribune takeover run"
        )
    } else {
        format!("a switch in {datacenter} has not ended. If its command has failed, run tribune takeover check")
    };
    (StatusCode::SERVICE_UNAVAILABLE, format!("the request was not sent: {reason}")).into_response()
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;
    use tribune_client::ClientTls;

    use super::*;
    use crate::consul_api::ConsulEndpoint;

    const ABSENT: (u16, &str) = (404, "Query not found");
    const ANNOUNCED: (u16, &str) = (200, r#"{"Service": "tribune-will-switch"}"#);
    const SWITCHING: (u16, &str) = (200, r#"{"Service": "tribune-is-switching"}"#);
    const SWITCHED: (u16, &str) = (200, r#"{"Service": "tribune-is-in-charge"}"#);
    const NO_PATH: (u16, &str) = (500, "No path to datacenter");

    /// Runs `test` with a Consul that gives these responses, all of which it must consume.
    async fn with_responses<T>(responses: &[(u16, &'static str)], test: impl AsyncFnOnce(ConsulApi) -> T) -> T {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        let left = Arc::new(Mutex::new(VecDeque::from(responses.to_vec())));
        let serving = async {
            loop {
                let (mut socket, _) = listener.accept().await.unwrap();
                let mut lines = BufReader::new(&mut socket).lines();
                while !lines.next_line().await.unwrap().unwrap().is_empty() {}
                let (status, body) = left.lock().pop_front().unwrap();
                let response = format!("HTTP/1.1 {status} -\r\nConnection: close\r\n\r\n{body}");
                socket.write_all(response.as_bytes()).await.unwrap();
            }
        };
        let consul = ConsulApi::new(&ConsulEndpoint { url, tls: ClientTls::default() }).unwrap();
        let result = tokio::select! {
            result = test(consul) => result,
            () = serving => unreachable!(),
        };
        assert!(left.lock().is_empty(), "{responses:?}");
        result
    }

    #[tokio::test]
    async fn a_write_is_sent_only_once_the_marker_is_absent() {
        for (responses, patience, refusal) in [
            (&[ABSENT][..], Duration::ZERO, None),
            (&[ANNOUNCED, SWITCHED, NO_PATH, ABSENT], HOLD_TIMEOUT, None),
            (&[ANNOUNCED], Duration::ZERO, Some(503)),
            (&[SWITCHED], Duration::ZERO, Some(503)),
            (&[NO_PATH], HOLD_TIMEOUT, Some(500)),
        ] {
            let deadline = Instant::now() + patience;
            let wait = async |consul: ConsulApi| consul.wait_until_writable(&["dc2".to_owned()], deadline).await;
            let status = with_responses(responses, wait).await.map(|response| response.status().as_u16());
            assert_eq!(status, refusal, "{responses:?}");
        }
    }

    #[tokio::test]
    async fn a_write_is_acknowledged_only_if_the_final_snapshot_is_still_to_come() {
        for (responses, status) in [
            (&[ABSENT][..], 200),
            (&[NO_PATH, ANNOUNCED], 200),
            (&[SWITCHING], 500),
            (&[SWITCHED], 500),
            (&[NO_PATH; CONFIRMATION_ATTEMPTS], 500),
        ] {
            let confirm = async |consul: ConsulApi| consul.confirm_write(&["dc2".to_owned()], ().into_response()).await;
            assert_eq!(with_responses(responses, confirm).await.status(), status, "{responses:?}");
        }
    }

    #[tokio::test]
    async fn a_key_read_is_held_only_while_a_switch_is_under_way() {
        for (responses, is_held) in [
            (&[ANNOUNCED][..], false),
            (&[SWITCHING], true),
            (&[SWITCHED, ANNOUNCED], true),
            (&[SWITCHED, ABSENT], false),
        ] {
            let decide = async |consul: ConsulApi| consul.should_hold_key_read("dc2", None).await;
            assert_eq!(with_responses(responses, decide).await, is_held, "{responses:?}");
        }
    }
}
