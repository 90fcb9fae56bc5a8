use api_reconcile::{Action, Plan};
use tenant_client::fake::{FakeApi, TokioClock};

use super::*;

const KEYS: usize = 50;

/// Reads once for each of its keys, and stops the supervisor when it has used all answers.
#[derive(Default)]
struct Reader {
    held: BTreeSet<Key>,
    used: usize,
    stop: CancellationToken,
}

impl Controller for Reader {
    fn name(&self) -> &'static str {
        "reader"
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::NODES]
    }
    fn concerns(&mut self, _world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        (0..KEYS).for_each(|at| wake(Key::new(change.of, "", &at.to_string())));
    }
    fn plan(&mut self, _world: &World, key: &Key, _now: Now) -> Plan {
        if !self.held.remove(key) {
            return Plan::of(vec![Action::Read { path: "/".to_owned() }]);
        }
        self.used += 1;
        if self.used == KEYS {
            self.stop.cancel();
        }
        Plan::nothing()
    }
    fn learn(&mut self, key: &Key, _news: &News) {
        self.held.insert(key.clone());
        assert!(self.held.len() <= self.workers(), "more unconsumed responses than workers");
    }
}

#[tokio::test(start_paused = true)]
async fn an_answer_is_used_before_other_keys_ask() {
    let (clock, reader) = (TokioClock::shared(), Reader::default());
    let (api, stop) = (FakeApi::new(clock.clone()), reader.stop.clone());
    api.put(&Gvr::core("nodes"), serde_json::json!({"metadata": {"name": "n"}}));
    let api_for = move |_: &str| -> SharedApi { Arc::new(api.clone()) };
    let run = Controllers::run_these(vec![Box::new(reader)], api_for, clock, Config::new("cell", ""), stop);
    tokio::time::timeout(Duration::from_secs(60), run).await.unwrap();
}
