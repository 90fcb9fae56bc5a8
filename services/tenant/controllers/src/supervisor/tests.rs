#![allow(clippy::disallowed_methods, reason = "tests serve no tenants")]

use api_reconcile::ReconcileAction;
use tenant_client::fake::{FakeApi, TokioClock, wait_until};

use super::*;

const KEYS: usize = 50;

/// Issues one read per key, and stops the supervisor when it has consumed all responses.
#[derive(Default)]
struct ReadingController {
    unconsumed: BTreeSet<ObjectKey>,
    used: usize,
    stop: CancellationToken,
}

impl Controller for ReadingController {
    fn name(&self) -> &'static str {
        "reader"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::NODES]
    }
    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        (0..KEYS).for_each(|index| enqueue(ObjectKey::new(change.resource, "", &index.to_string())));
    }
    fn plan(&mut self, _cache: &InformerCache, key: &ObjectKey, _now: ClockReading) -> ReconcilePlan {
        if !self.unconsumed.remove(key) {
            return ReconcilePlan::from_actions(vec![ReconcileAction::Read { path: "/".to_owned() }]);
        }
        self.used += 1;
        if self.used == KEYS {
            self.stop.cancel();
        }
        ReconcilePlan::empty()
    }
    fn on_result(&mut self, key: &ObjectKey, _result: &ActionResult) {
        self.unconsumed.insert(key.clone());
        assert!(self.unconsumed.len() <= self.workers(), "more unconsumed responses than workers");
    }
}

#[tokio::test(start_paused = true)]
async fn read_response_is_consumed_before_other_keys_read() {
    let clock = TokioClock::shared();
    let reader = ReadingController::default();
    let api = FakeApi::new(clock.clone());
    let stop = reader.stop.clone();
    api.put(&Gvr::core("nodes"), serde_json::json!({"metadata": {"name": "n"}}));
    let api_for = move |_: &str| -> SharedApi { Arc::new(api.clone()) };
    let run = ControllerManager::run_with(
        vec![Box::new(reader)],
        api_for,
        clock,
        ControllerManagerConfig::new("cell", ""),
        stop,
    );
    tokio::time::timeout(Duration::from_secs(60), run).await.unwrap();
}

/// Deletes every node. The plan for a node whose name starts with `endless` reads the cache without end.
struct DeletingController;

impl Controller for DeletingController {
    fn name(&self) -> &'static str {
        "deleter"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::NODES]
    }
    fn keys_for_event(
        &mut self,
        _cache: &InformerCache,
        change: &ObjectChange<'_>,
        _now: ClockReading,
        enqueue: &mut dyn FnMut(ObjectKey),
    ) {
        enqueue(ObjectKey::for_object(change.resource, change.object));
    }
    fn plan(&mut self, cache: &InformerCache, key: &ObjectKey, _now: ClockReading) -> ReconcilePlan {
        let Some(node) = cache.get_by_key(key) else { return ReconcilePlan::empty() };
        let deletion = ReconcileAction::Delete(convert::delete_request(cache, res::NODES, node));
        while key.name.starts_with("endless") && cache.all(res::NODES).count() > 0 {}
        ReconcilePlan::from_actions(vec![deletion])
    }
}

#[tokio::test(start_paused = true)]
async fn expensive_plan_fails_only_for_its_own_object() {
    let clock = TokioClock::shared();
    let api = FakeApi::new(clock.clone());
    let nodes = Gvr::core("nodes");
    for name in ["endless-1", "endless-2", "endless-3", "ordinary"] {
        api.put(&nodes, serde_json::json!({"metadata": {"name": name}}));
    }
    let shared: SharedApi = Arc::new(api.clone());
    let run = tokio::spawn(ControllerManager::run_with(
        vec![Box::new(DeletingController)],
        move |_| shared.clone(),
        clock,
        ControllerManagerConfig::new("cell", ""),
        CancellationToken::new(),
    ));

    // The ordinary node waits for only one of the endless plans to use its full time.
    let events = || api.all(&Gvr::core("events"));
    wait_until("a node is deleted and a failure is reported", || {
        api.all(&nodes).len() < 4 && !events().is_empty()
    })
    .await;
    assert_eq!(api.all(&nodes).len(), 3);
    assert!(api.read(&nodes, "", "ordinary").is_none());
    assert_eq!(events().len(), 1);
    assert_eq!(events()[0]["reason"], "PlanTooExpensive");
    assert_eq!(events()[0]["involvedObject"]["name"], "endless-1");

    // The others get their full time later.
    tokio::time::sleep(MAX_PLAN_CPU_TIME + Duration::from_secs(1)).await;
    assert_eq!((events().len(), api.all(&nodes).len()), (2, 3));
    assert!(!run.is_finished());
}
