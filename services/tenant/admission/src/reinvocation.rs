//! The state that mutating webhooks and policies keep between the two passes of the admission chain.
//!
//! A webhook or policy can be called again if the object changed after its first call. The chain runs at most
//! twice. In the second pass all built-in plug-ins run again. A webhook or policy runs again only if it has
//! `reinvocationPolicy: IfNeeded`, ran in the first pass, and the object has changed since.
//!
//! Upstream: `reinvocation.go` and `plugin/webhook/mutating/reinvocationcontext.go` in
//! `apiserver/pkg/admission`.

use std::collections::HashSet;

use api_machinery::Document;
use parking_lot::Mutex;

/// The reinvocation state of one request. Starts empty.
#[derive(Debug, Default)]
pub struct ReinvocationContext(Mutex<ReinvocationState>);

#[derive(Debug, Default)]
struct ReinvocationState {
    needs_second_pass: bool,
    is_second_pass: bool,
    webhooks: PluginState,
    policies: PluginState,
}

/// Identifies the plug-in that a state belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MutatingPlugin {
    Webhooks,
    Policies,
}

#[derive(Debug, Default)]
struct PluginState {
    /// The object after the plug-in last ran.
    output: Option<Document>,
    /// The IDs that were called and must be called again if the object changes.
    reinvocable: HashSet<String>,
    /// The IDs to call in the second pass.
    due: HashSet<String>,
}

impl ReinvocationContext {
    /// Starts the second pass and returns true if one is needed and has not run yet.
    pub(crate) fn begin_second_pass(&self) -> bool {
        let mut state = self.0.lock();
        if state.is_second_pass || !state.needs_second_pass {
            return false;
        }
        state.is_second_pass = true;
        true
    }
    pub(crate) fn is_second_pass(&self) -> bool {
        self.0.lock().is_second_pass
    }

    /// Call before a plug-in runs. If other plug-ins changed the object since its last run, all its
    /// reinvocable IDs become due.
    pub(crate) fn enter(&self, plugin: MutatingPlugin, object: Option<&Document>) {
        let mut state = self.0.lock();
        let second = state.is_second_pass;
        let plugin_state = state.plugin_mut(plugin);
        if second && plugin_state.output.as_ref() != object {
            plugin_state.mark_all_due();
        }
    }
    /// Returns true if `id` must be skipped. In the second pass, only due IDs are called.
    pub(crate) fn should_skip(&self, plugin: MutatingPlugin, id: &str) -> bool {
        let mut state = self.0.lock();
        state.is_second_pass && !state.plugin_mut(plugin).due.contains(id)
    }
    /// Records that the object changed: the IDs called so far become due, and a second pass is needed.
    pub(crate) fn record_change(&self, plugin: MutatingPlugin) {
        let mut state = self.0.lock();
        state.plugin_mut(plugin).mark_all_due();
        state.needs_second_pass = true;
    }
    pub(crate) fn mark_reinvocable(&self, plugin: MutatingPlugin, id: &str) {
        self.0.lock().plugin_mut(plugin).reinvocable.insert(id.to_owned());
    }
    /// Call after a plug-in has run.
    pub(crate) fn leave(&self, plugin: MutatingPlugin, object: Option<&Document>) {
        let mut state = self.0.lock();
        let plugin_state = state.plugin_mut(plugin);
        // The output is needed only if something may be reinvoked.
        if !plugin_state.reinvocable.is_empty() || !plugin_state.due.is_empty() {
            plugin_state.output = object.cloned();
        }
    }
}

impl ReinvocationState {
    fn plugin_mut(&mut self, plugin: MutatingPlugin) -> &mut PluginState {
        match plugin {
            MutatingPlugin::Webhooks => &mut self.webhooks,
            MutatingPlugin::Policies => &mut self.policies,
        }
    }
}

impl PluginState {
    fn mark_all_due(&mut self) {
        self.due.extend(self.reinvocable.drain());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(value: i64) -> Document {
        Document::from_value(json!({"value": value})).unwrap()
    }

    #[test]
    fn reinvokes_only_webhooks_that_saw_an_older_object() {
        let context = ReinvocationContext::default();
        // First pass: a and then b change the object, and both allow reinvocation.
        context.enter(MutatingPlugin::Webhooks, Some(&object(0)));
        context.record_change(MutatingPlugin::Webhooks);
        context.mark_reinvocable(MutatingPlugin::Webhooks, "a");
        context.record_change(MutatingPlugin::Webhooks);
        context.mark_reinvocable(MutatingPlugin::Webhooks, "b");
        context.leave(MutatingPlugin::Webhooks, Some(&object(2)));
        assert!(context.begin_second_pass() && context.is_second_pass());
        // The object did not change between the passes, so b has already seen its final state.
        context.enter(MutatingPlugin::Webhooks, Some(&object(2)));
        assert!(!context.should_skip(MutatingPlugin::Webhooks, "a"));
        assert!(context.should_skip(MutatingPlugin::Webhooks, "b"));
        assert!(context.should_skip(MutatingPlugin::Webhooks, "never called"));
        assert!(!context.begin_second_pass(), "there is no third round");
    }

    #[test]
    fn a_change_by_others_makes_all_due() {
        let context = ReinvocationContext::default();
        context.record_change(MutatingPlugin::Webhooks);
        context.mark_reinvocable(MutatingPlugin::Webhooks, "a");
        context.leave(MutatingPlugin::Webhooks, Some(&object(1)));
        assert!(context.begin_second_pass());
        context.enter(MutatingPlugin::Webhooks, Some(&object(9)));
        assert!(!context.should_skip(MutatingPlugin::Webhooks, "a"));
    }

    #[test]
    fn without_a_change_there_is_one_round() {
        let context = ReinvocationContext::default();
        context.mark_reinvocable(MutatingPlugin::Webhooks, "a");
        assert!(!context.begin_second_pass());
        assert!(!context.should_skip(MutatingPlugin::Webhooks, "b"), "the first pass skips nothing");
    }
}
