//! Tests of the training thread: its priority, cancellation, and independence of the runtime.

use std::sync::mpsc;
use std::time::Duration;

use super::super::data::Split;
use super::super::source::Source;
use super::super::train::Evaluation;
use super::*;

const TRAINING: Training = Training { local_epochs: 1, batch_size: 32, lr: 0.001, momentum: 0.9 };

fn examples() -> Arc<Examples> {
    Arc::new(Source::Synthetic { seed: 1 }.read(Split::Train, &(0..64).collect::<Vec<_>>()).unwrap())
}

fn start() -> Bytes {
    model::encode(model::initial(1)).unwrap()
}

/// Returns the settings of a job that runs until it is cancelled.
fn endless() -> (BatchOrder, Training) {
    let training = Training { local_epochs: u32::MAX, ..TRAINING };
    (BatchOrder::new(1, 1, 1, 64, &training), training)
}

async fn fit_once(trainer: &Trainer, parameters: Bytes, cancel: &Cancel) -> Result<FitOutcome, EngineError> {
    trainer.fit(parameters, examples(), BatchOrder::new(1, 1, 1, 64, &TRAINING), TRAINING, cancel).await
}

#[tokio::test]
async fn the_trainer_returns_the_same_results_as_its_engine() {
    let trainer = Trainer::start(EngineKind::Builtin).await.unwrap();
    let order = BatchOrder::new(1, 1, 1, 64, &TRAINING);
    let fit = trainer.fit(start(), examples(), order, TRAINING, &Cancel::new()).await.unwrap();
    let mut engine = open_engine(EngineKind::Builtin).unwrap();
    assert_eq!(trainer.engine(), engine.name());
    assert_eq!(fit, engine.fit(&model::initial(1), &examples(), &order, TRAINING, &Cancel::new()).unwrap());
    let error = fit_once(&trainer, Bytes::from_static(b"no parameters"), &Cancel::new()).await;
    assert!(matches!(error, Err(EngineError::Model(_))));
}

#[tokio::test]
async fn dropping_the_future_cancels_the_work() {
    let trainer = Trainer::start(EngineKind::Builtin).await.unwrap();
    let (order, training) = endless();
    let cancel = Cancel::new();
    let fit = trainer.fit(start(), examples(), order, training, &cancel);
    assert!(tokio::time::timeout(Duration::from_millis(50), fit).await.is_err());
    assert!(!cancel.is_cancelled());
    // The next job can complete only if the cancelled job has released the training thread.
    fit_once(&trainer, start(), &cancel).await.unwrap();
}

#[tokio::test]
async fn cancelling_stops_training() {
    let trainer = Trainer::start(EngineKind::Builtin).await.unwrap();
    let (order, training) = endless();
    let cancel = Cancel::new();
    // The runtime has one thread: if training blocked it, the cancellation would never run.
    let (fit, ()) = tokio::join!(trainer.fit(start(), examples(), order, training, &cancel), async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        cancel.cancel();
    });
    assert!(matches!(fit, Err(EngineError::Cancelled)));
}

/// An engine that reports its thread's name and niceness, and panics once nobody listens.
#[cfg(target_os = "linux")]
struct Probe(Box<dyn Engine>, mpsc::Sender<(String, i64)>);

#[cfg(target_os = "linux")]
impl Engine for Probe {
    fn name(&self) -> &str {
        "probe"
    }

    fn fit(
        &mut self,
        parameters: &[f32],
        examples: &Examples,
        order: &BatchOrder,
        training: Training,
        cancel: &Cancel,
    ) -> Result<FitOutcome, EngineError> {
        let outcome = self.0.fit(parameters, examples, order, training, cancel);
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        let name = stat[stat.find('(').unwrap() + 1..stat.rfind(')').unwrap()].to_owned();
        // The niceness is field 19 in proc_pid_stat(5). Count from the end of the thread name (field 2),
        // because a name may contain spaces.
        let nice = stat[stat.rfind(')').unwrap() + 2..].split(' ').nth(16).unwrap().parse().unwrap();
        self.1.send((name, nice)).unwrap();
        outcome
    }

    fn evaluate(&mut self, _: &[f32], _: &Examples, _: &Cancel) -> Result<Evaluation, EngineError> {
        unreachable!("a trainer does not evaluate")
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_thread_has_a_name_and_the_lowest_priority() {
    let (sender, reported) = mpsc::channel();
    let open = move || Ok(Box::new(Probe(open_engine(EngineKind::Builtin)?, sender)) as Box<dyn Engine>);
    let trainer = Trainer::start_with(open).await.unwrap();
    let training = Training { batch_size: 64, ..TRAINING };
    let order = BatchOrder::new(1, 1, 1, 64, &training);
    trainer.fit(start(), examples(), order, training, &Cancel::new()).await.unwrap();
    // Check that the matrix library started no thread pool. Its threads would be named `rayon-...`.
    for thread in std::fs::read_dir("/proc/self/task").unwrap() {
        let name = std::fs::read_to_string(thread.unwrap().path().join("comm")).unwrap_or_default();
        assert!(!name.starts_with("rayon"), "{name}");
    }
    assert_eq!(reported.recv().unwrap(), ("train".to_owned(), 19));
    drop(reported);
    // After the engine panics, the current call and all later calls fail.
    for _ in 0..2 {
        let result = fit_once(&trainer, start(), &Cancel::new()).await;
        assert!(matches!(result, Err(EngineError::Stopped)));
    }
}

#[tokio::test]
async fn an_engine_that_cannot_be_opened_is_an_error() {
    let result = Trainer::start_with(|| Err(EngineError::NoExamples)).await;
    assert!(matches!(result, Err(EngineError::NoExamples)));
}
