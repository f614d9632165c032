//! Tests that each transition raises exactly one alert.

use std::time::Duration;

use axum::extract::State;
use axum::routing::post;
use axum::{Json, Router};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tribune_core::{CheckId, HealthStatus};
use tribune_local::{AlertConfig, Config};

use crate::datacenter::Datacenter;
use crate::{memory, service, start, ttl};

type AlertSender = mpsc::UnboundedSender<serde_json::Value>;

async fn receive_alert(State(received): State<AlertSender>, Json(alert): Json<serde_json::Value>) {
    received.send(alert).unwrap();
}

#[tokio::test]
async fn webhook_receives_each_transition_once() {
    let (sender, mut received) = mpsc::unbounded_channel();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/hook", listener.local_addr().unwrap());
    let router = Router::new().route("/hook", post(receive_alert)).with_state(sender);
    let mut server = JoinSet::new();
    server.spawn(async move { axum::serve(listener, router).await.unwrap() });

    let alerts = AlertConfig { webhook: Some(url), log: true };
    let (agent, running) = start(Config { alerts, ..memory() }, &Datacenter::new()).await;
    let mut spec = ttl("c", 600);
    spec.status = HealthStatus::Passing;
    agent.register_service(service("web"), vec![spec], false).await.unwrap();

    let id = CheckId::new("c").unwrap();
    let updates = [
        (HealthStatus::Critical, "down"),
        (HealthStatus::Critical, "still down"),
        (HealthStatus::Warning, "better"),
        (HealthStatus::Passing, "good"),
        (HealthStatus::Warning, "so so"),
        (HealthStatus::Critical, "down again"),
    ];

    for (status, output) in updates {
        agent.update_ttl(&id, status, output).await.unwrap();
    }
    let mut messages = Vec::new();
    for _ in 0..3 {
        let alert = tokio::time::timeout(Duration::from_secs(30), received.recv()).await.unwrap().unwrap();
        assert_eq!((&alert["node"], &alert["service_id"]), (&"n1".into(), &"web".into()));
        assert!(alert["text"].as_str().unwrap().ends_with(&format!("on n1 is {}.", alert["to"].as_str().unwrap())));
        messages.push(format!("{} -> {} {}", alert["from"], alert["to"], alert["output"]).replace('"', ""));
    }
    assert_eq!(messages, ["passing -> critical down", "critical -> warning better", "warning -> critical down again"]);
    running.stop().await;
    assert!(received.try_recv().is_err(), "no alert is sent twice");
}

#[tokio::test]
async fn a_failure_is_not_reported_forever() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/hook", listener.local_addr().unwrap());
    let mut server = JoinSet::new();
    server.spawn(async move { axum::serve(listener, Router::new()).await.unwrap() });
    let alerts = AlertConfig { webhook: Some(url), log: false };
    let (agent, running) = start(Config { alerts, ..memory() }, &Datacenter::new()).await;
    let webhook = agent.alert_webhook().unwrap();
    let error = webhook.post(&serde_json::Value::Null).await.unwrap_err();

    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(120)).await;
    assert_eq!(webhook.last_error(), Some(error), "it outlasts the pause between retries");
    tokio::time::advance(Duration::from_secs(180)).await;
    assert_eq!(webhook.last_error(), None);
    tokio::time::resume();
    running.stop().await;
}
