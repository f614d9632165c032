//! Owns the services of an agent: starts each on its runtime, reports the first that fails, and stops them in phases.
//!
//! A service is a future with a name. `daemon/services.rs` lists them all.

use std::collections::HashMap;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::{Id, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::debug;
use tribune_raft::{LeaderDuty, Replica};

/// A service that ends its own work once it gets the signal, such as a listener that lets its requests finish.
pub(crate) type GracefulService = Box<dyn FnOnce(CancellationToken) -> BoxFuture<'static, ()> + Send>;

/// Where a service runs. See [`crate::runtimes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServiceRuntime {
    Consensus,
    /// For work that grows with the clients or the catalog, which must not delay a heartbeat.
    Requests,
}

/// When a service stops, in the order of a shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopPhase {
    /// Before a leave, which these services would undo.
    Joining,
    /// With the ports for clients.
    Serving,
    /// With the replica and the ports between nodes, after the last write of a client.
    Leading,
}

/// How a service has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ServiceExit {
    /// Its work is done, and the agent goes on.
    Finished,
    Stopped,
    /// The agent must stop, for this reason.
    Failed(String),
}

/// The running services. Dropping it aborts them.
pub(crate) struct Supervisor {
    consensus: Handle,
    requests: Handle,
    /// In the order of starting, including those that have ended.
    started: Vec<&'static str>,
    joining: PhaseServices,
    serving: PhaseServices,
    leading: PhaseServices,
}

/// The services that stop together.
#[derive(Default)]
struct PhaseServices {
    stop: CancellationToken,
    tasks: JoinSet<ServiceExit>,
    /// A task that has panicked returns only its ID.
    names: HashMap<Id, &'static str>,
}

/// The place of a service that has yet to be started. Each method says what it means if the service returns.
#[must_use]
pub(crate) struct ServiceSlot<'a> {
    name: &'static str,
    runtime: &'a Handle,
    phase: &'a mut PhaseServices,
}

impl Supervisor {
    /// Creates a supervisor whose consensus runtime is the current one.
    pub(crate) fn new(requests: Handle) -> Self {
        Self {
            consensus: Handle::current(),
            requests,
            started: Vec::new(),
            joining: PhaseServices::default(),
            serving: PhaseServices::default(),
            leading: PhaseServices::default(),
        }
    }

    pub(crate) fn service(&mut self, name: &'static str, runtime: ServiceRuntime, phase: StopPhase) -> ServiceSlot<'_> {
        debug!(service = name, ?runtime, ?phase, "starting a service");
        self.started.push(name);
        let runtime = match runtime {
            ServiceRuntime::Consensus => &self.consensus,
            ServiceRuntime::Requests => &self.requests,
        };
        let phase = match phase {
            StopPhase::Joining => &mut self.joining,
            StopPhase::Serving => &mut self.serving,
            StopPhase::Leading => &mut self.leading,
        };
        ServiceSlot { name, runtime, phase }
    }

    /// Runs `duty` in each term that `replica` leads. The agent fails if Raft stops.
    pub(crate) fn leader_duty(
        &mut self,
        name: &'static str,
        runtime: ServiceRuntime,
        replica: &Replica,
        duty: Arc<dyn LeaderDuty>,
    ) {
        let replica = replica.clone();
        let service = self.service(name, runtime, StopPhase::Leading);
        service.graceful(|stop| async move { replica.run_duty(&*duty, &stop).await });
    }

    pub(crate) fn started(&self) -> &[&'static str] {
        &self.started
    }

    /// Returns the signal that stops the services of a phase when it is canceled.
    pub(crate) fn stop_signal(&self, phase: StopPhase) -> &CancellationToken {
        match phase {
            StopPhase::Joining => &self.joining.stop,
            StopPhase::Serving => &self.serving.stop,
            StopPhase::Leading => &self.leading.stop,
        }
    }

    /// Waits until a service fails or panics, and returns the reason. Cancel-safe.
    pub(crate) async fn next_failure(&mut self) -> String {
        tokio::select! {
            reason = self.joining.next_failure() => reason,
            reason = self.serving.next_failure() => reason,
            reason = self.leading.next_failure() => reason,
        }
    }

    /// Stops the services of [`StopPhase::Joining`], and waits for them.
    pub(crate) async fn stop_joining(&mut self) {
        self.joining.stop.cancel();
        self.joining.join_all().await;
    }

    /// Waits until all services have ended. Cancel-safe.
    pub(crate) async fn join_all(&mut self) {
        self.joining.join_all().await;
        self.serving.join_all().await;
        self.leading.join_all().await;
    }
}

impl PhaseServices {
    async fn next_failure(&mut self) -> String {
        while let Some(ended) = self.tasks.join_next_with_id().await {
            if let ServiceExit::Failed(reason) = self.record_exit(ended) {
                return reason;
            }
        }
        std::future::pending().await
    }

    async fn join_all(&mut self) {
        while let Some(ended) = self.tasks.join_next_with_id().await {
            self.record_exit(ended);
        }
    }

    fn record_exit(&mut self, ended: Result<(Id, ServiceExit), JoinError>) -> ServiceExit {
        let id = ended.as_ref().map_or_else(JoinError::id, |(id, _)| *id);
        let name = self.names.remove(&id).unwrap_or_default();
        let exit = match ended {
            Ok((_, exit)) => exit,
            Err(error) => ServiceExit::Failed(format!("the service {name:?} failed: {error}")),
        };
        debug!(service = name, ?exit, "a service has ended");
        exit
    }
}

impl ServiceSlot<'_> {
    /// Starts a service that is dropped when it must stop. The agent fails if it returns.
    pub(crate) fn endless(self, work: impl Future<Output = ()> + Send + 'static) {
        let failure = self.unexpected_exit();
        self.until_stopped(work.map(|()| failure).boxed());
    }

    /// Like [`Self::endless`], for a service whose work can be done.
    pub(crate) fn finite(self, work: impl Future<Output = ()> + Send + 'static) {
        self.until_stopped(work.map(|()| ServiceExit::Finished).boxed());
    }

    /// Like [`Self::finite`], for a service that can return a reason for the agent to stop.
    pub(crate) fn fallible(self, work: impl Future<Output = Result<(), String>> + Send + 'static) {
        let to_exit = |result: Result<(), String>| result.map_or_else(ServiceExit::Failed, |()| ServiceExit::Finished);
        self.until_stopped(work.map(to_exit).boxed());
    }

    /// Starts a service that gets the signal to stop, and is awaited after it. The agent fails if it returns earlier.
    pub(crate) fn graceful<F: Future<Output = ()> + Send + 'static>(self, work: impl FnOnce(CancellationToken) -> F) {
        let stop = self.phase.stop.clone();
        let running = work(stop.clone()).boxed();
        self.until_returned(running, stop);
    }

    fn until_returned(self, running: BoxFuture<'static, ()>, stop: CancellationToken) {
        let failure = self.unexpected_exit();
        self.spawn(running.map(move |()| if stop.is_cancelled() { ServiceExit::Stopped } else { failure }).boxed());
    }

    fn until_stopped(self, work: BoxFuture<'static, ServiceExit>) {
        let running = self.phase.stop.clone().run_until_cancelled_owned(work);
        self.spawn(running.map(|exit| exit.unwrap_or(ServiceExit::Stopped)).boxed());
    }

    fn unexpected_exit(&self) -> ServiceExit {
        ServiceExit::Failed(format!("the service {:?} exited unexpectedly", self.name))
    }

    /// The future is boxed, because tokio's task code is otherwise compiled four times for each service.
    fn spawn(self, service: BoxFuture<'static, ServiceExit>) {
        let task = self.phase.tasks.spawn_on(service, self.runtime);
        self.phase.names.insert(task.id(), self.name);
    }
}

#[cfg(test)]
pub(crate) mod fixtures;

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use tokio::sync::oneshot;
    use tokio::time::{sleep, timeout};

    use super::*;

    const PHASES: [StopPhase; 3] = [StopPhase::Joining, StopPhase::Serving, StopPhase::Leading];

    /// Returns the failure that a service causes, if any.
    async fn failure_of(phase: StopPhase, start: impl FnOnce(ServiceSlot<'_>)) -> Option<String> {
        let mut supervisor = Supervisor::new(Handle::current());
        start(supervisor.service("joiner", ServiceRuntime::Requests, phase));
        timeout(Duration::from_secs(3600), supervisor.next_failure()).await.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_stops_the_agent_and_names_the_service() {
        for phase in PHASES {
            let failure = failure_of(phase, |slot| slot.fallible(async { panic!("a bug") })).await.unwrap();
            assert!(failure.starts_with("the service \"joiner\" failed") && failure.contains("a bug"), "{failure}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_return_is_a_failure_unless_the_work_can_be_done() {
        let exited = Some("the service \"joiner\" exited unexpectedly".to_owned());
        for phase in PHASES {
            assert_eq!(failure_of(phase, |slot| slot.endless(async {})).await, exited);
            assert_eq!(failure_of(phase, |slot| slot.graceful(|_| async {})).await, exited);
            assert_eq!(failure_of(phase, |slot| slot.finite(async {})).await, None);
            assert_eq!(failure_of(phase, |slot| slot.fallible(async { Ok(()) })).await, None);
            let gave_up = failure_of(phase, |slot| slot.fallible(async { Err("gave up".to_owned()) })).await;
            assert_eq!(gave_up.as_deref(), Some("gave up"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_phase_stops_alone_and_a_graceful_service_is_awaited() {
        let mut supervisor = Supervisor::new(Handle::current());
        let (joined, mut has_joiner_ended) = oneshot::channel::<()>();
        let (drained, mut has_drained) = oneshot::channel();
        supervisor.service("joiner", ServiceRuntime::Consensus, StopPhase::Joining).endless(async move {
            let _held = joined;
            pending().await
        });
        supervisor.service("port", ServiceRuntime::Requests, StopPhase::Serving).graceful(|stop| async move {
            stop.cancelled().await;
            sleep(Duration::from_secs(1)).await;
            drained.send(()).unwrap();
        });

        supervisor.stop_joining().await;
        assert_eq!(has_joiner_ended.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert!(timeout(Duration::from_secs(3600), supervisor.join_all()).await.is_err());

        supervisor.stop_signal(StopPhase::Serving).cancel();
        supervisor.join_all().await;
        assert_eq!(has_drained.try_recv(), Ok(()));
    }
}
