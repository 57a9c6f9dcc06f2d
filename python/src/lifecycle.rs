//! Starts and stops a client in a task of its own, which a cancelled Python call cannot interrupt.

use rsc_client::StartError;
use rsc_client::consumer::StopReport;
use tokio::sync::watch;

use crate::error::Failure;
use crate::process::Process;

#[derive(Clone)]
enum Phase<T> {
    Starting,
    Running(T),
    Failed(Failure),
    Stopped(Result<StopReport, Failure>),
}

/// Observes and stops a client of type `T`. Dropping the last clone also stops it.
#[derive(Clone)]
pub(crate) struct Lifecycle<T> {
    phase: watch::Receiver<Phase<T>>,
    stop: watch::Sender<bool>,
}

/// Tells the lifecycle's task to stop the client.
pub(crate) struct StopSignal(watch::Receiver<bool>);

impl StopSignal {
    pub(crate) async fn wait(mut self) {
        let _ = self.0.wait_for(|stop| *stop).await;
    }
}

impl<T: Clone + Send + Sync + 'static> Lifecycle<T> {
    /// Awaits `start`, and then `run`, which must stop the client when it gets the signal.
    ///
    /// `start` may also obey the signal, by returning `None`.
    pub(crate) fn spawn<S, R>(
        process: &Process,
        start: impl FnOnce(StopSignal) -> S + Send + 'static,
        run: impl FnOnce(T, StopSignal) -> R + Send + 'static,
    ) -> Self
    where
        S: Future<Output = Result<Option<T>, StartError>> + Send,
        R: Future<Output = Result<StopReport, Failure>> + Send,
    {
        let ((publisher, phase), (stop, signal)) = (watch::channel(Phase::Starting), watch::channel(false));
        process.runtime.spawn(async move {
            let last = match start(StopSignal(signal.clone())).await {
                Ok(None) => Phase::Stopped(Ok(StopReport::default())),
                Ok(Some(client)) => {
                    publisher.send_replace(Phase::Running(client.clone()));
                    Phase::Stopped(run(client, StopSignal(signal)).await)
                }
                Err(error) => Phase::Failed(error.into()),
            };
            publisher.send_replace(last);
        });
        Lifecycle { phase, stop }
    }

    /// Returns the client if it is running now.
    pub(crate) fn client(&self) -> Option<T> {
        if let Phase::Running(client) = &*self.phase.borrow() { Some(client.clone()) } else { None }
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(*self.phase.borrow(), Phase::Failed(_))
    }

    pub(crate) fn stop(&self) {
        self.stop.send_replace(true);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.stop.borrow()
    }

    /// Waits for the start. Returns `None` if the client has already stopped.
    pub(crate) async fn started(&mut self) -> Result<Option<T>, Failure> {
        let phase = self.phase.wait_for(|phase| !matches!(phase, Phase::Starting)).await;
        match phase.as_deref() {
            Ok(Phase::Running(client)) => Ok(Some(client.clone())),
            Ok(Phase::Stopped(Ok(_))) => Ok(None),
            Ok(Phase::Failed(failure) | Phase::Stopped(Err(failure))) => Err(failure.clone()),
            Ok(Phase::Starting) | Err(_) => Err(Failure::internal()),
        }
    }

    /// Waits until the client has stopped or failed to start.
    pub(crate) async fn stopped(&mut self) -> Result<StopReport, Failure> {
        let phase = self.phase.wait_for(|phase| matches!(phase, Phase::Failed(_) | Phase::Stopped(_))).await;
        match phase.as_deref() {
            Ok(Phase::Stopped(result)) => result.clone(),
            Ok(Phase::Failed(failure)) => Err(failure.clone()),
            _ => Err(Failure::internal()),
        }
    }
}
