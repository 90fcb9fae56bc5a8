//! Matches requests against the rules and selectors of a webhook or policy.
//!
//! Rules list operations, groups, versions, resources and a scope, with wildcards. With `matchPolicy:
//! Equivalent`, a rule also covers the other versions that serve the same objects. Selectors match the labels
//! of the namespace and of the old or new object.
//!
//! Upstream: `plugin/webhook/predicates` and `plugin/policy/matching` in `apiserver/pkg/admission`.

use std::collections::HashSet;

use api_kinds::FeatureGate;
use api_machinery::{Document, Gvk, Gvr, LabelRequirement, LabelSelector, LabelSet, Status, steps};
use serde_json::Value;

use crate::attributes::{AdmissionAttributes, AdmissionOperation};

const NAMESPACES: Gvr = Gvr::core("namespaces");
const ADMISSION_REGISTRATION_GROUP: &str = "admissionregistration.k8s.io";

/// Returns true for requests that no webhook sees. They include all admission configurations, so that a broken
/// webhook can be removed.
pub(crate) fn is_exempt_from_webhooks(attributes: &AdmissionAttributes<'_>) -> bool {
    let is_webhook_configuration = attributes.gvr.group == ADMISSION_REGISTRATION_GROUP
        && matches!(
            &*attributes.gvr.resource,
            "validatingwebhookconfigurations" | "mutatingwebhookconfigurations"
        );
    let skips_reviews = attributes.lookup.version().has(FeatureGate::ExcludeAdmissionWebhookVirtualResources);
    is_webhook_configuration || (skips_reviews && is_review(attributes)) || is_essential(attributes)
}

/// Returns true for requests that no policy sees. They include the reviews, on which every component that
/// authenticates depends. Unlike a webhook, a policy can protect webhook configurations.
///
/// Upstream: `pkg/kubeapiserver/admission/exclusion`.
pub(crate) fn is_exempt_from_policies(attributes: &AdmissionAttributes<'_>) -> bool {
    is_review(attributes) || is_essential(attributes)
}

fn is_review(attributes: &AdmissionAttributes<'_>) -> bool {
    matches!(
        (&*attributes.gvr.group, &*attributes.gvr.resource),
        ("authentication.k8s.io", "selfsubjectreviews" | "tokenreviews")
            | ("authorization.k8s.io", "localsubjectaccessreviews" | "subjectaccessreviews")
            | ("authorization.k8s.io", "selfsubjectaccessreviews" | "selfsubjectrulesreviews")
    )
}

/// Returns true for requests that a tenant's webhooks and policies must never block.
///
/// Policies and their bindings are exempt, so that a broken one can be removed. Node Leases are
/// exempt, because missed heartbeats cause pod evictions. In-process control loops are exempt for their own
/// Leases and for finalizing namespaces, which the cluster needs to keep working. The service's own writes, such
/// as join tokens, are exempt because they bring back the nodes on which webhooks run.
fn is_essential(attributes: &AdmissionAttributes<'_>) -> bool {
    if attributes.options.exempt {
        return true;
    }
    if attributes.gvr.group == ADMISSION_REGISTRATION_GROUP {
        return [
            "validatingadmissionpolicies",
            "validatingadmissionpolicybindings",
            "mutatingadmissionpolicies",
            "mutatingadmissionpolicybindings",
        ]
        .contains(&&*attributes.gvr.resource);
    }
    if attributes.is_resource_or_subresource("coordination.k8s.io", "leases") {
        return attributes.internal || attributes.namespace == "kube-node-lease";
    }
    attributes.internal
        && attributes.is_resource_or_subresource("", "namespaces")
        && matches!(attributes.subresource, "status" | "finalize")
}

/// The resource and kind under which a request matched. Its objects are converted to this version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MatchedResource {
    pub(crate) gvr: Gvr,
    pub(crate) gvk: Gvk,
}

/// A `RuleWithOperations`, plus the `resourceNames` of a `NamedRuleWithOperations`.
#[derive(Debug, Clone)]
pub(crate) struct MatchRule {
    operations: Vec<String>,
    groups: Vec<String>,
    versions: Vec<String>,
    resources: Vec<(String, String)>,
    scope: RuleScope,
    /// An empty list matches all names.
    names: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RuleScope {
    All,
    Cluster,
    Namespaced,
}

impl MatchRule {
    pub(crate) fn parse(value: &Value) -> MatchRule {
        let texts = |name: &str| -> Vec<String> {
            let items = value.get(name).and_then(Value::as_array).into_iter().flatten();
            items.filter_map(Value::as_str).map(str::to_owned).collect()
        };
        let split = |text: String| match text.split_once('/') {
            Some((resource, subresource)) => (resource.to_owned(), subresource.to_owned()),
            None => (text, String::new()),
        };
        MatchRule {
            operations: texts("operations"),
            groups: texts("apiGroups"),
            versions: texts("apiVersions"),
            resources: texts("resources").into_iter().map(split).collect(),
            scope: match value.get("scope").and_then(Value::as_str) {
                Some("Cluster") => RuleScope::Cluster,
                Some("Namespaced") => RuleScope::Namespaced,
                _ => RuleScope::All,
            },
            names: texts("resourceNames"),
        }
    }

    pub(crate) fn parse_all(value: Option<&Value>) -> Vec<MatchRule> {
        value.and_then(Value::as_array).into_iter().flatten().map(MatchRule::parse).collect()
    }

    /// Returns true if the rule matches the request when its resource is taken to be `gvr`.
    fn matches(&self, attributes: &AdmissionAttributes<'_>, gvr: &Gvr) -> bool {
        matches_any(&self.versions, &gvr.version) && self.matches_except_version(attributes, gvr)
    }

    fn matches_except_version(&self, attributes: &AdmissionAttributes<'_>, gvr: &Gvr) -> bool {
        steps::charge(1 + self.groups.len() + self.resources.len() + self.names.len());

        let in_namespace = *gvr != NAMESPACES && !attributes.effective_namespace().is_empty();
        (self.scope == RuleScope::All || in_namespace == (self.scope == RuleScope::Namespaced))
            && matches_any(&self.operations, attributes.operation.as_str())
            && matches_any(&self.groups, &gvr.group)
            && self.resources.iter().any(|(resource, subresource)| {
                (resource == "*" || *resource == gvr.resource)
                    && (subresource == "*" || subresource == attributes.subresource)
            })
            && (self.names.is_empty() || self.names.iter().any(|name| name == attributes.request_name))
    }
}

fn matches_any(patterns: &[String], value: &str) -> bool {
    patterns.iter().any(|pattern| pattern == "*" || pattern == value)
}

/// A document's labels. They are not copied, because a thousand webhooks may each look at them.
struct DocumentLabels<'a>(&'a Document);

impl LabelSet for DocumentLabels<'_> {
    fn label(&self, key: &str) -> Option<&str> {
        self.0.label(key)
    }
}

/// The rules, selectors and match policy of a webhook, policy or binding.
#[derive(Debug, Clone)]
pub(crate) struct RequestMatcher {
    pub(crate) rules: Vec<MatchRule>,
    /// Rules that exclude requests even if `rules` match them. Only policies have these.
    pub(crate) excluded: Vec<MatchRule>,
    pub(crate) equivalent: bool,
    pub(crate) namespaces: MatchSelector,
    pub(crate) objects: MatchSelector,
}

impl RequestMatcher {
    /// Parses a webhook, or the `matchConstraints` or `matchResources` of a policy or binding. `rules` and
    /// `excluded` are field names.
    pub(crate) fn parse(value: &Value, rules: &str, excluded: Option<&str>) -> RequestMatcher {
        RequestMatcher {
            rules: MatchRule::parse_all(value.get(rules)),
            excluded: excluded.map(|name| MatchRule::parse_all(value.get(name))).unwrap_or_default(),
            equivalent: value.get("matchPolicy").and_then(Value::as_str) != Some("Exact"),
            namespaces: MatchSelector::parse(value.get("namespaceSelector")),
            objects: MatchSelector::parse(value.get("objectSelector")),
        }
    }

    /// Returns the matched resource, or `None` if the request does not match. A failed namespace lookup is an
    /// error only if the rules match.
    pub(crate) fn matches(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&Document>,
        old: Option<&Document>,
    ) -> Result<Option<MatchedResource>, Status> {
        // Check the rules first: they are cheap and exclude most webhooks.
        if self.match_rules(&self.excluded, attributes).is_some() {
            return Ok(None);
        }
        let Some(matched) = self.match_rules(&self.rules, attributes) else { return Ok(None) };
        if !self.matches_selectors(attributes, object, old)? {
            return Ok(None);
        }
        Ok(Some(matched))
    }

    /// Like `matches`, for a matcher without rules. It matches every request that its selectors accept and
    /// that is not excluded.
    pub(crate) fn matches_without_rules(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&Document>,
        old: Option<&Document>,
    ) -> Result<Option<MatchedResource>, Status> {
        let is_match = self.match_rules(&self.excluded, attributes).is_none()
            && self.matches_selectors(attributes, object, old)?;
        Ok(is_match.then(|| MatchedResource { gvr: attributes.gvr.clone(), gvk: attributes.gvk.clone() }))
    }

    fn matches_selectors(
        &self,
        attributes: &AdmissionAttributes<'_>,
        object: Option<&Document>,
        old: Option<&Document>,
    ) -> Result<bool, Status> {
        if !self.objects.is_everything() {
            let has_matching_labels = |document: Option<&Document>| {
                document
                    .filter(|document| document.0.contains_key("metadata"))
                    .is_some_and(|document| self.objects.0.matches(&DocumentLabels(document)))
            };
            if !has_matching_labels(object) && !has_matching_labels(old) {
                return Ok(false);
            }
        }

        let namespace = attributes.effective_namespace();
        let is_namespace = &*attributes.gvr.resource == "namespaces";
        if self.namespaces.is_everything() || (namespace.is_empty() && !is_namespace) {
            // A namespace selector never excludes a cluster-scoped object.
            return Ok(true);
        }

        let is_write =
            matches!(attributes.operation, AdmissionOperation::Create | AdmissionOperation::Update);
        match object.filter(|_| is_namespace && attributes.subresource.is_empty() && is_write) {
            // Use the new labels; the store has only the old ones, if any.
            Some(object) => Ok(self.namespaces.0.matches(&DocumentLabels(object))),
            None => match attributes.lookup.get(&NAMESPACES, None, namespace) {
                Some(stored) => Ok(self.namespaces.0.matches(&stored.header.labels)),
                None => Err(Status::not_found(&NAMESPACES, namespace)),
            },
        }
    }

    fn match_rules(
        &self,
        rules: &[MatchRule],
        attributes: &AdmissionAttributes<'_>,
    ) -> Option<MatchedResource> {
        if rules.iter().any(|rule| rule.matches(attributes, attributes.gvr)) {
            return Some(MatchedResource { gvr: attributes.gvr.clone(), gvk: attributes.gvk.clone() });
        }
        if !self.equivalent || rules.is_empty() {
            return None;
        }

        let equivalents = attributes.lookup.equivalents(attributes.gvr);
        let own_kind = equivalents.iter().find(|(gvr, _)| gvr == attributes.gvr).map(|(_, gvk)| gvk);
        // A subresource body of another kind (a Binding, a Scale) is the same in all versions.
        let is_versioned_body = own_kind == Some(attributes.gvk);

        // A CRD can have 100 versions, so rules that cannot match are not compared with each of them.
        let mut resources: Vec<&Gvr> =
            equivalents.iter().map(|(gvr, _)| gvr).filter(|gvr| *gvr != attributes.gvr).collect();
        let versions: HashSet<&str> = resources.iter().copied().map(|gvr| &*gvr.version).collect();
        resources.dedup_by(|a, b| a.group == b.group && a.resource == b.resource);
        let may_match = |rule: &&MatchRule| {
            rule.versions.iter().any(|version| version == "*" || versions.contains(version.as_str()))
                && resources.iter().any(|gvr| rule.matches_except_version(attributes, gvr))
        };

        // Earlier rules take precedence.
        rules.iter().filter(may_match).find_map(|rule| {
            let other = equivalents
                .iter()
                .filter(|(gvr, _)| gvr != attributes.gvr)
                .find(|(gvr, _)| rule.matches(attributes, gvr));
            other.map(|(gvr, gvk)| MatchedResource {
                gvr: gvr.clone(),
                gvk: if is_versioned_body { gvk.clone() } else { attributes.gvk.clone() },
            })
        })
    }
}

/// A parsed `metav1.LabelSelector`. An absent selector matches everything, like its default.
#[derive(Debug, Clone, Default)]
pub(crate) struct MatchSelector(LabelSelector);

impl MatchSelector {
    pub(crate) fn parse(value: Option<&Value>) -> MatchSelector {
        let mut requirements = Vec::new();
        let Some(value) = value else { return MatchSelector::default() };
        let match_labels = value.get("matchLabels").and_then(Value::as_object).into_iter().flatten();
        for (key, value) in match_labels {
            let value = value.as_str().unwrap_or_default().to_owned();
            requirements.push(LabelRequirement::In(key.clone(), vec![value]));
        }
        for expression in value.get("matchExpressions").and_then(Value::as_array).into_iter().flatten() {
            let text = |name: &str| expression.get(name).and_then(Value::as_str).unwrap_or_default();
            let values = expression.get("values").and_then(Value::as_array).into_iter().flatten();
            let values: Vec<String> = values.filter_map(Value::as_str).map(str::to_owned).collect();
            let key = text("key").to_owned();
            requirements.push(match text("operator") {
                "NotIn" => LabelRequirement::NotIn(key, values),
                "Exists" => LabelRequirement::Exists(key),
                "DoesNotExist" => LabelRequirement::NotExists(key),
                // Validation rejects unknown operators. Treating them as `In` is the safe fallback, because
                // it matches nothing without values.
                _ => LabelRequirement::In(key, values),
            });
        }
        MatchSelector(LabelSelector { requirements })
    }
    pub(crate) fn labels(&self) -> &LabelSelector {
        &self.0
    }
    pub(crate) fn is_everything(&self) -> bool {
        self.0.is_everything()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{FakeCluster, request};

    fn rule(
        operations: &[&str],
        groups: &[&str],
        versions: &[&str],
        resources: &[&str],
        scope: &str,
    ) -> Value {
        json!({"operations": operations, "apiGroups": groups, "apiVersions": versions, "resources": resources,
            "scope": scope})
    }

    #[test]
    fn rules_have_wildcards_scopes_and_subresources() {
        let pods = || rule(&["CREATE"], &[""], &["v1"], &["pods"], "*");
        let any = |resources: &[&str], scope: &str| rule(&["*"], &["*"], &["*"], resources, scope);

        for (rule, operation, gvr, subresource, namespace, expected) in [
            (pods(), AdmissionOperation::Create, "v1/pods", "", "ns", true),
            (pods(), AdmissionOperation::Update, "v1/pods", "", "ns", false),
            (pods(), AdmissionOperation::Create, "v1/pods", "eviction", "ns", false),
            (pods(), AdmissionOperation::Create, "v1/services", "", "ns", false),
            (pods(), AdmissionOperation::Create, "apps/v1/pods", "", "ns", false),
            (any(&["*"], "*"), AdmissionOperation::Delete, "apps/v1/deployments", "", "ns", true),
            (any(&["*"], "*"), AdmissionOperation::Update, "apps/v1/deployments", "scale", "ns", false),
            (any(&["*/*"], "*"), AdmissionOperation::Update, "apps/v1/deployments", "scale", "ns", true),
            (any(&["*/*"], "*"), AdmissionOperation::Update, "apps/v1/deployments", "", "ns", true),
            (any(&["*/scale"], "*"), AdmissionOperation::Update, "apps/v1/deployments", "scale", "ns", true),
            (any(&["*/scale"], "*"), AdmissionOperation::Update, "apps/v1/deployments", "", "ns", false),
            (
                any(&["deployments/*"], "*"),
                AdmissionOperation::Update,
                "apps/v1/deployments",
                "status",
                "ns",
                true,
            ),
            (any(&["pods/attach"], "*"), AdmissionOperation::Connect, "v1/pods", "attach", "ns", true),
            (any(&["*"], "Namespaced"), AdmissionOperation::Create, "v1/pods", "", "ns", true),
            (any(&["*"], "Cluster"), AdmissionOperation::Create, "v1/pods", "", "ns", false),
            (any(&["*"], "Cluster"), AdmissionOperation::Create, "v1/nodes", "", "", true),
            (any(&["*"], "Namespaced"), AdmissionOperation::Create, "v1/nodes", "", "", false),
            // Namespaces are cluster-scoped, although requests for them have a namespace.
            (any(&["*"], "Cluster"), AdmissionOperation::Create, "v1/namespaces", "", "", true),
            (any(&["*"], "Namespaced"), AdmissionOperation::Create, "v1/namespaces", "", "", false),
        ] {
            let cluster = FakeCluster::default();
            let request = request(&cluster, operation, gvr, subresource, namespace, "x");
            let matcher =
                RequestMatcher::parse(&json!({"rules": [rule], "matchPolicy": "Exact"}), "rules", None);
            let actual = matcher.matches(&request.attributes(), None, None).unwrap().is_some();
            assert_eq!(actual, expected, "{rule} {operation:?} {gvr} {subresource}");
        }
    }

    #[test]
    fn equivalent_match_policy_covers_other_versions() {
        for (policy, versions, gvr, expected) in [
            (
                "Equivalent",
                "v2",
                "autoscaling/v1/horizontalpodautoscalers",
                Some("autoscaling/v2/horizontalpodautoscalers"),
            ),
            (
                "Equivalent",
                "v1",
                "autoscaling/v1/horizontalpodautoscalers",
                Some("autoscaling/v1/horizontalpodautoscalers"),
            ),
            ("Exact", "v2", "autoscaling/v1/horizontalpodautoscalers", None),
            ("Equivalent", "v3", "autoscaling/v1/horizontalpodautoscalers", None),
        ] {
            let cluster = FakeCluster::default();
            let request = request(&cluster, AdmissionOperation::Create, gvr, "", "ns", "x");
            let rule = rule(&["CREATE"], &["autoscaling"], &[versions], &["horizontalpodautoscalers"], "*");
            let matcher =
                RequestMatcher::parse(&json!({"rules": [rule], "matchPolicy": policy}), "rules", None);
            let actual = matcher.matches(&request.attributes(), None, None).unwrap();
            assert_eq!(
                actual.map(|matched| matched.gvr.to_string()).as_deref(),
                expected,
                "{policy} {versions} {gvr}"
            );
        }
    }

    #[test]
    fn selectors_look_at_the_namespace_and_at_both_objects() {
        let mut cluster = FakeCluster::default();
        cluster.put("v1/namespaces", json!({"metadata": {"name": "ns", "labels": {"team": "blue"}}}));

        let labeled =
            |labels: Value| Document::from_value(json!({"metadata": {"name": "x", "labels": labels}}));
        let red = labeled(json!({"color": "red"}));
        let none = labeled(json!({}));
        let options = Document::from_value(json!({"kind": "PodExecOptions"}));
        let team = |team: &str| json!({"namespaceSelector": {"matchLabels": {"team": team}}});
        let color = |operator: &str| json!({"objectSelector": {"matchExpressions": [{"key": "color", "operator": operator, "values": ["red"]}]}});

        for (selectors, gvr, namespace, object, old, expected) in [
            (team("blue"), "v1/pods", "ns", &none, &None, Ok(true)),
            (team("red"), "v1/pods", "ns", &none, &None, Ok(false)),
            (team("red"), "v1/nodes", "", &none, &None, Ok(true)),
            (team("blue"), "v1/pods", "gone", &none, &None, Err(404)),
            // A Namespace is matched by its own new labels.
            (
                json!({"namespaceSelector": {"matchLabels": {"color": "red"}}}),
                "v1/namespaces",
                "",
                &red,
                &none,
                Ok(true),
            ),
            (color("In"), "v1/pods", "ns", &red, &None, Ok(true)),
            (color("In"), "v1/pods", "ns", &none, &red, Ok(true)),
            (color("In"), "v1/pods", "ns", &none, &none, Ok(false)),
            (color("NotIn"), "v1/pods", "ns", &red, &none, Ok(true)),
            (color("NotIn"), "v1/pods", "ns", &red, &red, Ok(false)),
            (color("NotIn"), "v1/pods", "ns", &options, &None, Ok(false)),
        ] {
            let mut config = selectors.clone();
            config["rules"] = json!([rule(&["*"], &["*"], &["*"], &["*"], "*")]);
            let request = request(&cluster, AdmissionOperation::Update, gvr, "", namespace, "ns");
            let matcher = RequestMatcher::parse(&config, "rules", None);
            let actual = matcher.matches(&request.attributes(), object.as_ref(), old.as_ref());
            let actual = actual.map(|matched| matched.is_some()).map_err(|status| status.code);
            assert_eq!(actual, expected, "{selectors} {gvr} {namespace}");
        }
    }

    #[test]
    fn essential_requests_are_exempt() {
        let cluster = FakeCluster::default();
        for (gvr, subresource, namespace, internal, expected) in [
            ("admissionregistration.k8s.io/v1/validatingadmissionpolicies", "", "", false, true),
            ("coordination.k8s.io/v1/leases", "", "kube-node-lease", false, true),
            ("coordination.k8s.io/v1/leases", "", "default", false, false),
            ("coordination.k8s.io/v1/leases", "", "kube-system", true, true),
            ("v1/namespaces", "finalize", "", true, true),
            ("v1/namespaces", "finalize", "", false, false),
            ("v1/namespaces", "", "", true, false),
            ("v1/pods", "", "ns", true, false),
        ] {
            let mut request = request(&cluster, AdmissionOperation::Update, gvr, subresource, namespace, "x");
            request.internal = internal;
            assert_eq!(is_essential(&request.attributes()), expected, "{gvr} {subresource} {internal}");
        }
    }

    #[test]
    fn webhooks_and_policies_have_different_exemptions() {
        let cluster = FakeCluster::default();
        for (gvr, from_webhooks, from_policies) in [
            ("admissionregistration.k8s.io/v1/mutatingwebhookconfigurations", true, false),
            ("admissionregistration.k8s.io/v1/validatingwebhookconfigurations", true, false),
            ("admissionregistration.k8s.io/v1/mutatingadmissionpolicybindings", true, true),
            ("authentication.k8s.io/v1/tokenreviews", false, true),
            ("v1/bindings", false, false),
        ] {
            let request = request(&cluster, AdmissionOperation::Create, gvr, "", "", "x");
            assert_eq!(is_exempt_from_webhooks(&request.attributes()), from_webhooks, "{gvr}");
            assert_eq!(is_exempt_from_policies(&request.attributes()), from_policies, "{gvr}");
        }
    }
}
