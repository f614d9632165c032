//! Measures durable registrations per second on a single disk-backed replica.
//!
//! `cargo run --release -p tribune-raft --example throughput -- <directory> [tasks] [seconds]`

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context;
use tribune_core::{Authority, Command, InstanceId, Node, NodeName, Registration, ServiceInstance, ServiceName};
use tribune_raft::{Config, Replica, ReplicaStorage, ServerInfo};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let directory = PathBuf::from(arguments.next().context("specify a directory that does not exist yet")?);
    let tasks: Vec<u32> = match arguments.next() {
        Some(tasks) => vec![tasks.parse()?],
        None => vec![1, 64, 256],
    };

    let seconds: u64 = arguments.next().map_or(Ok(3), |seconds| seconds.parse())?;
    let server = ServerInfo {
        id: "throughput".to_owned(),
        name: NodeName::new("throughput")?,
        address: ([127, 0, 0, 1], 8300).into(),
    };

    let config = Config { bootstrap: true, ..Config::new(ReplicaStorage::Directory(directory), server) };
    let started = Instant::now();
    let replica = Replica::start(config).await?;
    println!("started in {:?} at entry {}", started.elapsed(), replica.cluster().applied);

    let number = Arc::new(AtomicU32::new(replica.cluster().applied.0 as u32));
    for tasks in tasks {
        measure(&replica, &number, tasks, Duration::from_secs(seconds)).await?;
    }
    replica.shutdown().await;
    Ok(())
}

async fn measure(replica: &Replica, number: &Arc<AtomicU32>, tasks: u32, span: Duration) -> anyhow::Result<()> {
    let started = Instant::now();
    let first = number.load(Ordering::Relaxed);
    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..tasks {
        let replica = replica.clone();
        let number = number.clone();
        writers.spawn(async move {
            let mut slowest = Duration::ZERO;
            while started.elapsed() < span {
                let sent = Instant::now();
                let command = registration(number.fetch_add(1, Ordering::Relaxed))?;
                replica.propose(&Authority::unrestricted(), command).await?;
                slowest = slowest.max(sent.elapsed());
            }
            anyhow::Ok(slowest)
        });
    }

    let mut slowest = Duration::ZERO;
    while let Some(writer) = writers.join_next().await {
        slowest = slowest.max(writer??);
    }

    let written = f64::from(number.load(Ordering::Relaxed) - first);
    let per_second = written / started.elapsed().as_secs_f64();
    println!("{tasks:>4} tasks: {per_second:>8.0} registrations/s, slowest {slowest:?}");
    Ok(())
}

/// Builds a registration. The numbers cycle through 1,000 nodes with 100 services each.
fn registration(number: u32) -> anyhow::Result<Command> {
    let node = Node::new(NodeName::new(format!("node-{}", number % 1000))?, "10.0.0.1");
    let service = ServiceInstance {
        tags: ["primary".into(), format!("v{}", number % 4).into()].into(),
        address: "10.0.0.2".into(),
        port: 8080,
        ..ServiceInstance::new(
            InstanceId::new(format!("web-{}", number / 1000 % 100))?,
            ServiceName::new(format!("web-{}", number / 1000 % 100))?,
        )
    };
    let service = Some(service);
    Ok(Command::from(Registration { service, ..Registration::new(node) }))
}
