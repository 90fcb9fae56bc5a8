//! Deserializes objects that the API server accepts but the typed structs reject.
//!
//! The conditions of a Service or ServiceCIDR are not validated, and upstream's own tests write one without
//! `lastTransitionTime`. `k8s-openapi` requires that field, so one such object would fail the whole list.

use std::borrow::Cow;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use kube::runtime::watcher::Event;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// A `K` deserialized without `status.conditions`, for readers that do not need them.
#[derive(Clone, Debug)]
pub struct WithoutConditions<K>(pub K);

impl<K> WithoutConditions<K> {
    pub(crate) fn unwrap_event(event: Event<WithoutConditions<K>>) -> Event<K> {
        match event {
            Event::Apply(object) => Event::Apply(object.0),
            Event::Delete(object) => Event::Delete(object.0),
            Event::Init => Event::Init,
            Event::InitApply(object) => Event::InitApply(object.0),
            Event::InitDone => Event::InitDone,
        }
    }
}

impl<'de, K: DeserializeOwned> Deserialize<'de> for WithoutConditions<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut object = Value::deserialize(deserializer)?;
        if let Some(Value::Object(status)) = object.get_mut("status") {
            status.remove("conditions");
        }
        serde_json::from_value(object).map(WithoutConditions).map_err(D::Error::custom)
    }
}

impl<K: Resource> Resource for WithoutConditions<K> {
    type DynamicType = K::DynamicType;
    type Scope = K::Scope;

    fn kind(dynamic_type: &K::DynamicType) -> Cow<'_, str> {
        K::kind(dynamic_type)
    }
    fn group(dynamic_type: &K::DynamicType) -> Cow<'_, str> {
        K::group(dynamic_type)
    }
    fn version(dynamic_type: &K::DynamicType) -> Cow<'_, str> {
        K::version(dynamic_type)
    }
    fn plural(dynamic_type: &K::DynamicType) -> Cow<'_, str> {
        K::plural(dynamic_type)
    }
    fn meta(&self) -> &ObjectMeta {
        self.0.meta()
    }
    fn meta_mut(&mut self) -> &mut ObjectMeta {
        self.0.meta_mut()
    }
}
