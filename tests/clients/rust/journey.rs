//! Typical use of kube-rs against a Roadstead cluster. The steps match the client tests in the other
//! languages.
//!
//! Not here: the server's detailed rules. This tests how the client handles the responses.

use std::collections::BTreeMap;
use std::future::Future;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures::{StreamExt, TryStreamExt};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Pod};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::serde::de::DeserializeOwned;
use kube::api::{
    Api, ApiResource, AttachParams, DeleteParams, DynamicObject, ListParams, LogParams, Patch, PatchParams,
    PostParams,
};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::core::GroupVersionKind;
use kube::runtime::wait::{await_condition, conditions};
use kube::runtime::watcher;
use kube::{Client, Config};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const NAMESPACE: &str = "rust";

/// Runs all steps. `pod` names a pod whose first container has a shell.
pub async fn run(kubeconfig: Kubeconfig, pod: &str) -> Result<()> {
    let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    let client = Client::try_from(config)?;
    let namespaces: Api<Namespace> = Api::all(client.clone());
    namespaces.create(&PostParams::default(), &from(json!({"metadata": {"name": NAMESPACE}}))?).await?;
    step("create, list and replace", create_and_replace(&client)).await?;
    step("watch", watch(&client)).await?;
    step("patches and apply", patches(&client)).await?;
    step("custom objects", custom_objects(&client)).await?;
    step("leader election", leader_election(&client)).await?;
    step("exec and logs", execute(&client, pod)).await?;
    namespaces.delete(NAMESPACE, &DeleteParams::default()).await?;
    Ok(())
}

async fn step(name: &'static str, work: impl Future<Output = Result<()>>) -> Result<()> {
    let result = tokio::time::timeout(Duration::from_secs(60), work).await;
    result.map_err(|_| anyhow!("timed out"))?.context(name)?;
    println!("ok: {name}");
    Ok(())
}

fn from<T: DeserializeOwned>(value: Value) -> Result<T> {
    Ok(serde_json::from_value(value)?)
}

fn maps(client: &Client) -> Api<ConfigMap> {
    Api::namespaced(client.clone(), NAMESPACE)
}

fn map(name: &str, data: Value) -> Result<ConfigMap> {
    from(json!({"metadata": {"name": name, "labels": {"made": "here"}}, "data": data}))
}

/// Checks that the call failed with this status code, and returns the message.
fn expect_status<T>(code: u16, result: Result<T, kube::Error>) -> Result<String> {
    match result {
        Err(kube::Error::Api(status)) if status.code == code => Ok(status.message.clone()),
        Err(other) => bail!("{other} instead of {code}"),
        Ok(_) => bail!("expected status {code}, but the request succeeded"),
    }
}

async fn create_and_replace(client: &Client) -> Result<()> {
    let api = maps(client);
    for number in 0..5 {
        api.create(&PostParams::default(), &map(&format!("c{number}"), json!({"n": "1"}))?).await?;
    }
    expect_status(409, api.create(&PostParams::default(), &map("c0", json!({}))?).await)?;
    expect_status(422, api.create(&PostParams::default(), &map("Not A Name", json!({}))?).await)?;
    let mut names = Vec::new();
    let mut pages = ListParams::default().labels("made").limit(2);
    loop {
        let page = api.list(&pages).await?;
        names.extend(page.items.into_iter().filter_map(|item| item.metadata.name));
        match page.metadata.continue_.filter(|token| !token.is_empty()) {
            Some(token) => pages = pages.continue_token(&token),
            None => break,
        }
    }
    ensure!(names == ["c0", "c1", "c2", "c3", "c4"], "{names:?}");
    let mut read = api.get("c0").await?;
    read.data = Some(BTreeMap::from([("n".to_owned(), "2".to_owned())]));
    api.replace("c0", &PostParams::default(), &read).await?;
    let message = expect_status(409, api.replace("c0", &PostParams::default(), &read).await)?;
    ensure!(message.contains("the object has been modified"), "{message}");
    Ok(())
}

async fn watch(client: &Client) -> Result<()> {
    let api = maps(client);

    // Informers start in two ways: a list followed by a watch, or a watch that streams the list.
    for (name, config) in
        [("listed", watcher::Config::default()), ("streamed", watcher::Config::default().streaming_lists())]
    {
        let mut events = watcher::watcher(api.clone(), config.labels("made")).boxed();
        let mut initial_count = 0;
        loop {
            match events.try_next().await?.ok_or_else(|| anyhow!("the watch ended"))? {
                watcher::Event::Init => {}
                watcher::Event::InitApply(_) => initial_count += 1,
                watcher::Event::InitDone => break,
                other => bail!("{other:?} before the list has ended"),
            }
        }
        ensure!(initial_count == 5, "{name}: {initial_count} initial objects");

        api.create(&PostParams::default(), &map(name, json!({}))?).await?;
        api.delete(name, &DeleteParams::default()).await?;
        let created = events.try_next().await?;
        ensure!(
            matches!(&created, Some(watcher::Event::Apply(created)) if created.metadata.name.as_deref() == Some(name))
        );
        let deleted = events.try_next().await?;
        ensure!(matches!(deleted, Some(watcher::Event::Delete(_))), "{deleted:?}");
    }

    Ok(())
}

async fn patches(client: &Client) -> Result<()> {
    let api = maps(client);
    let data_of = |created: ConfigMap| serde_json::to_value(created.data).unwrap_or_default();
    api.create(&PostParams::default(), &map("patched", json!({"a": "1", "b": "2"}))?).await?;
    let default_params = PatchParams::default();
    let merged =
        api.patch("patched", &default_params, &Patch::Merge(json!({"data": {"a": null, "c": "3"}}))).await?;
    ensure!(data_of(merged) == json!({"b": "2", "c": "3"}));
    let strategic = Patch::Strategic(json!({"data": {"$patch": "replace", "d": "4"}}));
    ensure!(data_of(api.patch("patched", &default_params, &strategic).await?) == json!({"d": "4"}));

    let apply = async |manager: &str, data: Value, force: bool| {
        let params = PatchParams { force, ..PatchParams::apply(manager) };
        let config =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "applied"}, "data": data});
        api.patch("applied", &params, &Patch::Apply(config)).await
    };
    apply("ann", json!({"a": "1", "b": "1"}), false).await?;
    let message = expect_status(409, apply("bob", json!({"a": "2"}), false).await)?;
    ensure!(message == "Apply failed with 1 conflict: conflict with \"ann\": .data.a", "{message}");
    apply("bob", json!({"a": "2"}), true).await?;
    let remaining = apply("ann", json!({}), false).await?;
    ensure!(
        data_of(remaining) == json!({"a": "2"}),
        "fields that a manager no longer applies must be removed"
    );
    Ok(())
}

async fn custom_objects(client: &Client) -> Result<()> {
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    let name = "widgets.rust.example.com";
    let definition = json!({"metadata": {"name": name}, "spec": {
        "group": "rust.example.com", "scope": "Namespaced", "names": {"kind": "Widget", "plural": "widgets"},
        "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {
                "spec": {"type": "object", "properties": {"size": {"type": "integer", "minimum": 1},
                    "color": {"type": "string", "default": "red"}}},
                "status": {"type": "object", "properties": {"ready": {"type": "boolean"}}}}}}}]}});
    definitions.create(&PostParams::default(), &from(definition)?).await?;
    await_condition(definitions.clone(), name, conditions::is_crd_established()).await?;

    let resource = ApiResource::from_gvk_with_plural(
        &GroupVersionKind::gvk("rust.example.com", "v1", "Widget"),
        "widgets",
    );
    let api: Api<DynamicObject> = Api::namespaced_with(client.clone(), NAMESPACE, &resource);
    let created = DynamicObject::new("w", &resource).data(json!({"spec": {"size": 3}}));
    let created = api.create(&PostParams::default(), &created).await?;
    ensure!(created.data["spec"] == json!({"size": 3, "color": "red"}), "{}", created.data);

    let default_params = PatchParams::default();
    expect_status(422, api.patch("w", &default_params, &Patch::Merge(json!({"spec": {"size": 0}}))).await)?;
    let status = Patch::Merge(json!({"status": {"ready": true}, "spec": {"size": 9}}));
    let patched = api.patch_status("w", &default_params, &status).await?;
    ensure!((&patched.data["spec"]["size"], &patched.data["status"]["ready"]) == (&json!(3), &json!(true)));

    definitions.delete(name, &DeleteParams::default()).await?;
    Ok(())
}

/// Two candidates follow client-go's rules: the holder keeps renewing the Lease, a conflict means that
/// another writer was first, and a candidate releases the Lease when it stops.
async fn leader_election(client: &Client) -> Result<()> {
    let leases: Api<Lease> = Api::namespaced(client.clone(), NAMESPACE);
    let lease = json!({"metadata": {"name": "election"}, "spec": {"leaseDurationSeconds": 60}});
    let free = leases.create(&PostParams::default(), &from(lease)?).await?;

    let mut history = watcher::watcher(leases.clone(), watcher::Config::default()).boxed();
    let mut next_after = async |before: Option<&str>| -> Result<Option<String>> {
        loop {
            let event = history.try_next().await?.ok_or_else(|| anyhow!("the watch ended"))?;
            let (watcher::Event::InitApply(lease) | watcher::Event::Apply(lease)) = event else { continue };
            let holder = holder(&lease);
            if holder.as_deref() != before {
                return Ok(holder);
            }
        }
    };

    let (stop_first, first) = candidate(&leases, "first");
    ensure!(next_after(None).await?.as_deref() == Some("first"));
    expect_status(409, write(&leases, &free, Some("late")).await)?;

    let (stop_second, second) = candidate(&leases, "second");
    drop(stop_first);
    first.await??;
    // The Lease is never taken from its holder, so it is free between the two.
    ensure!(next_after(Some("first")).await?.is_none());
    ensure!(next_after(None).await?.as_deref() == Some("second"));

    drop(stop_second);
    second.await??;
    ensure!(next_after(Some("second")).await?.is_none());
    Ok(())
}

fn holder(lease: &Lease) -> Option<String> {
    lease.spec.as_ref()?.holder_identity.clone()
}

async fn write(leases: &Api<Lease>, observed: &Lease, holder: Option<&str>) -> Result<Lease, kube::Error> {
    let mut lease = observed.clone();
    let spec = lease.spec.get_or_insert_default();
    spec.holder_identity = holder.map(str::to_owned);
    spec.renew_time = Some(MicroTime(Timestamp::now()));
    leases.replace("election", &PostParams::default(), &lease).await
}

/// Runs a candidate that acquires the Lease when it is free, until the sender is dropped.
fn candidate(leases: &Api<Lease>, name: &'static str) -> (oneshot::Sender<()>, JoinHandle<Result<()>>) {
    let (stop, mut stopped) = oneshot::channel();
    let leases = leases.clone();
    let running = tokio::spawn(async move {
        loop {
            let is_stopping = matches!(stopped.try_recv(), Err(oneshot::error::TryRecvError::Closed));
            let lease = leases.get("election").await?;
            let held_by = holder(&lease);
            let is_holder = held_by.as_deref() == Some(name);
            if is_stopping && !is_holder {
                return Ok(());
            }
            if is_holder || held_by.is_none() {
                match write(&leases, &lease, (!is_stopping).then_some(name)).await {
                    Err(kube::Error::Api(status)) if status.code == 409 => {}
                    written => drop(written?),
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    (stop, running)
}

async fn execute(client: &Client, pod: &str) -> Result<()> {
    let pods: Api<Pod> = Api::default_namespaced(client.clone());
    let command = ["sh", "-c", "echo out; echo err >&2; exit 3"];
    let mut session = pods.exec(pod, command, &AttachParams::default().stderr(true)).await?;
    let mut out = String::new();
    let mut err = String::new();
    let stdout = session.stdout().ok_or_else(|| anyhow!("no output"))?.read_to_string(&mut out).await;
    let status = session.take_status().ok_or_else(|| anyhow!("no status"))?;
    session.stderr().ok_or_else(|| anyhow!("no stderr stream"))?.read_to_string(&mut err).await?;
    stdout?;
    ensure!((out.as_str(), err.as_str()) == ("out\n", "err\n"), "{out:?} {err:?}");
    let status = status.await.ok_or_else(|| anyhow!("no exit status was received"))?;
    let causes = status.details.and_then(|details| details.causes).unwrap_or_default();
    let code = causes.into_iter().find(|cause| cause.reason.as_deref() == Some("ExitCode"));
    ensure!(code.and_then(|cause| cause.message).as_deref() == Some("3"));
    let log = pods.logs(pod, &LogParams { tail_lines: Some(1), ..LogParams::default() }).await?;
    ensure!(log == "ready\n", "{log:?}");
    Ok(())
}
