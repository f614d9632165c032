//! A blocking gRPC client that stays active and records its pushes.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tribune_integration::TestNode;
use tribune_integration::nacos::{NacosConnection, NacosMessage, NacosPushes};

use super::{address, healthy_ports, retry};
use crate::LIMIT;

pub(super) static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

/// A connection with an open stream. Dropping it closes the connection.
pub(crate) struct GrpcClient {
    pub(super) connection: NacosConnection,
    token: String,
    pushes: Arc<Mutex<Vec<NacosMessage>>>,
    reader: JoinSet<Result<()>>,
}

impl GrpcClient {
    pub(crate) fn connect(node: &TestNode, token: &str) -> Self {
        Self::connect_to(address(node), token).unwrap()
    }

    pub(super) fn connect_to(address: SocketAddr, token: &str) -> Result<Self> {
        Self::over(RUNTIME.block_on(NacosConnection::open(address))?, token)
    }

    pub(crate) fn over(connection: NacosConnection, token: &str) -> Result<Self> {
        let pushes = Arc::default();
        let mut reader = JoinSet::new();
        reader.spawn_on(record(RUNTIME.block_on(connection.open_stream())?, Arc::clone(&pushes)), RUNTIME.handle());
        Ok(Self { connection, token: token.to_owned(), pushes, reader })
    }

    /// Returns the fields of the response, with its type name as `kind`.
    pub(crate) fn call(&self, kind: &str, fields: Value) -> Value {
        let response = RUNTIME.block_on(self.connection.call(kind, &self.token, &fields)).unwrap();
        let mut fields = response.fields().unwrap();
        fields["kind"] = response.kind.into();
        fields
    }

    #[track_caller]
    pub(crate) fn succeed(&self, kind: &str, fields: Value) -> Value {
        let response = self.call(kind, fields);
        assert_eq!((&response["resultCode"], &response["success"]), (&json!(200), &json!(true)), "{response}");
        response
    }

    #[track_caller]
    pub(super) fn register(&self, service: &str, port: u16) {
        self.succeed("InstanceRequest", instance_request("registerInstance", service, port));
    }

    #[track_caller]
    pub(crate) fn subscribe(&self, service: &str) -> Value {
        self.succeed("SubscribeServiceRequest", json!({"serviceName": service, "subscribe": true}))
    }

    /// Returns the fields of all pushes of one type so far.
    pub(super) fn pushes(&self, kind: &str) -> Vec<Value> {
        self.pushes.lock().unwrap().iter().filter(|it| it.kind == kind).map(|it| it.fields().unwrap()).collect()
    }

    /// Returns the healthy ports in each pushed list of a service.
    pub(crate) fn lists(&self, service: &str) -> Vec<Vec<u64>> {
        let pushes = self.pushes("NotifySubscriberRequest");
        pushes.iter().map(|it| &it["serviceInfo"]).filter(|it| it["name"] == service).map(healthy_ports).collect()
    }

    /// Waits until the last pushed list of a service has exactly these healthy ports.
    #[track_caller]
    pub(crate) fn wait_for_push(&self, service: &str, ports: &[u64]) {
        retry(|| {
            let lists = self.lists(service);
            ensure!(lists.last().is_some_and(|last| last == ports), "pushed so far: {lists:?}");
            Ok(())
        });
    }

    /// Waits until the stream has ended, and returns why.
    pub(super) fn wait_for_end(&mut self) -> String {
        let ended = RUNTIME.block_on(async { tokio::time::timeout(LIMIT, self.reader.join_next()).await });
        ended.unwrap().unwrap().unwrap().unwrap_err().to_string()
    }
}

pub(super) fn instance_request(operation: &str, service: &str, port: u16) -> Value {
    json!({"type": operation, "serviceName": service, "instance": {"ip": "10.0.0.9", "port": port}})
}

async fn record(mut stream: NacosPushes, pushes: Arc<Mutex<Vec<NacosMessage>>>) -> Result<()> {
    loop {
        match tokio::time::timeout(Duration::from_secs(2), stream.next()).await {
            Ok(push) => {
                let push = push?;
                // If the stream has ended, the next read tells why.
                let _ = stream.acknowledge(&push.fields()?["requestId"]);
                pushes.lock().unwrap().push(push);
            }
            Err(_) => stream.acknowledge(&Value::Null)?,
        }
    }
}
