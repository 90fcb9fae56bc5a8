//! Each test case is a past state and a current state, and whether a webhook awaits its server afterward.

use api_copy::AWAITS_SERVER_ANNOTATION;
use serde_json::json;

use super::tests::{NOW, object, with};
use crate::tests::{applied, cluster, key};
use crate::{RestoreOptions, restore, undelete};

const CONFIGURATION: &str = "mutatingwebhookconfigurations x";
const SERVER: &str = "deployments a/hook";

#[test]
fn a_webhook_awaits_only_a_server_that_comes_back() {
    let client = json!({"service": {"namespace": "a", "name": "hook"}});
    let hooks = json!({"webhooks": [{"name": "h", "clientConfig": client}]});
    let awaiting = with(&hooks, &[("metadata.annotations", json!({AWAITS_SERVER_ANNOTATION: "true"}))]);
    let server = json!({"spec": {"template": {"metadata": {"labels": {"app": "hook"}}}}});
    let stopped = with(&server, &[("spec.replicas", json!(0))]);
    let service = ("services a/hook", json!({"spec": {"selector": {"app": "hook"}}}));
    let options = RestoreOptions::default();

    for (row, past_hooks, current_hooks, current_server, expected) in [
        ("both were deleted", &hooks, None, None, true),
        ("the server was deleted", &hooks, Some(&hooks), None, true),
        ("the server was stopped", &hooks, Some(&hooks), Some(&stopped), true),
        ("the server runs", &hooks, None, Some(&server), false),
        ("the server has responded since", &awaiting, Some(&hooks), Some(&server), false),
        ("the server has yet to respond", &hooks, Some(&awaiting), Some(&server), true),
    ] {
        let past = cluster(&[(CONFIGURATION, past_hooks.clone()), (SERVER, server.clone()), service.clone()]);
        let mut objects = vec![service.clone()];
        objects.extend(current_hooks.map(|hooks| (CONFIGURATION, hooks.clone())));
        objects.extend(current_server.map(|server| (SERVER, server.clone())));
        let current = cluster(&objects);
        let plan = restore(&current, &past, options, NOW);

        // The outcome is the same if the plan is interrupted and made again.
        for done in 0..=plan.ops.len() {
            let partial = applied(current.clone(), &plan.ops[..done]);
            let rest = restore(&partial, &past, options, NOW);
            let configuration = object(&applied(partial, &rest.ops), CONFIGURATION);
            assert_eq!(
                configuration.annotation(AWAITS_SERVER_ANNOTATION).is_some(),
                expected,
                "{row} {done}"
            );
        }
    }

    let past = cluster(&[(CONFIGURATION, hooks.clone()), (SERVER, server), service]);
    let current = cluster(&[(CONFIGURATION, hooks)]);
    let plan = undelete(&current, &past, &key("namespaces a"), options, NOW).unwrap();
    let configuration = object(&applied(current, &plan.ops), CONFIGURATION);
    assert_eq!(configuration.annotation(AWAITS_SERVER_ANNOTATION), Some("true"));
}
