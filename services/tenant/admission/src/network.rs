//! DefaultIngressClass: sets the default IngressClass on an Ingress that has none.
//!
//! Upstream: `plugin/pkg/admission/network/defaultingressclass/admission.go`.

use api_machinery::{Document, Gvr, Status};
use async_trait::async_trait;

use crate::attributes::{AdmissionAttributes, AdmissionOperation};
use crate::chain::AdmissionPlugin;

pub(crate) struct DefaultIngressClass;

const CLASSES: Gvr = Gvr::new("networking.k8s.io", "v1", "ingressclasses");
const IS_DEFAULT: &str = "ingressclass.kubernetes.io/is-default-class";

#[async_trait]
impl AdmissionPlugin for DefaultIngressClass {
    async fn admit(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&mut Document>,
        _old: Option<&Document>,
    ) -> Result<(), Status> {
        let applies = attributes.is_resource("networking.k8s.io", "ingresses")
            && attributes.operation == AdmissionOperation::Create;
        let Some(ingress) = object.filter(|_| applies) else { return Ok(()) };
        if ingress.get("spec.ingressClassName").is_some()
            || ingress.annotation("kubernetes.io/ingress.class").is_some()
        {
            return Ok(());
        }
        let classes = attributes.lookup.list(&CLASSES, None);
        let defaults = classes.iter().filter(|class| {
            class.field("metadata.annotations").is_some_and(|annotations| annotations[IS_DEFAULT] == "true")
        });
        let newest = defaults.max_by(|a, b| {
            a.header.created.cmp(&b.header.created).then_with(|| b.header.name.cmp(&a.header.name))
        });
        if let Some(class) = newest {
            ingress.set("spec.ingressClassName", class.header.name.to_string());
        }
        Ok(())
    }
}
