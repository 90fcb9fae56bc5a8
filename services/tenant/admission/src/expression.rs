//! CEL for admission: what expressions may speak of, and running them over one request.
//!
//! Match conditions and policies see the same request: `object`, `oldObject`, `request`, `namespaceObject`,
//! `params`, `authorizer` and, for policies, `variables`. A [`Scope`] is one request as they see it; it makes
//! what an expression asks for when it asks for it.
//! Facts: upstream's `plugin/cel` (`compile.go`, `activation.go`, `composition.go`).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use api_cel::{
    Activation, Authorize, AuthorizerValue, Budget, Decision, Decl, Env, EvalError, Field, ListKind,
    ObjectType, Opaque, Program, Question, ResourceQuestion, Shape, Type, Value, What, compile, render,
};
use api_machinery::{Document, FieldSelector};
use serde_json::{Value as Json, json};
use tenant_client::{Access, SharedAuthorizer, Target, UserInfo};

use crate::attributes::Attributes;
use crate::matching::Matched;
use crate::webhook::user_info;

/// What an expression has to come to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wants {
    Bool,
    Text,
    TextOrNull,
    Anything,
    /// `Object{...}`
    Configuration,
    /// `[JSONPatch{...}]`
    Patch,
}

/// Which of the variables that not every expression has may be named.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Names {
    pub(crate) params: bool,
    pub(crate) authorizer: bool,
    /// `Object`, `JSONPatch` and their functions.
    pub(crate) patches: bool,
}

/// A policy's own variables, in order. Each may name those before it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Variables {
    all: Vec<Variable>,
    /// Where in `all` each is, by `variables.name`. There may be as many as an object has room for, so nobody goes
    /// through them all.
    places: HashMap<String, usize>,
    /// Expressions may speak of `variables` even if there are none, and then hear what is missing from them.
    declared: bool,
}

#[derive(Debug, Clone)]
struct Variable {
    /// `variables.name`
    name: String,
    program: Result<Program, String>,
}

impl Variables {
    /// None yet, but expressions may speak of them.
    pub(crate) fn declared() -> Variables {
        Variables { declared: true, ..Variables::default() }
    }

    /// Compiles and adds one. The error is what is wrong with it; it is there all the same, and so is every
    /// expression that names it.
    pub(crate) fn add(&mut self, name: &str, source: &str, names: Names) -> Result<(), String> {
        let program = self.compile(source, names, Wants::Anything);
        let problem = program.as_ref().err().cloned();
        self.push(name, program);
        problem.map_or(Ok(()), Err)
    }

    fn push(&mut self, name: &str, program: Result<Program, String>) {
        let name = format!("variables.{name}");
        self.places.entry(name.clone()).or_insert(self.all.len());
        self.all.push(Variable { name, program });
    }

    /// Those that an expression may be about: it has each of its names in it.
    fn named_in(&self, source: &str) -> BTreeSet<usize> {
        let words = source.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        words.filter_map(|word| self.places.get(&format!("variables.{word}")).copied()).collect()
    }

    /// As [`Variables::add`], with types; what is wrong with it shows where it is named.
    pub(crate) fn add_typed(
        &mut self,
        name: &str,
        source: &str,
        names: Names,
        types: Option<(&Arc<Decl>, Option<&Arc<Decl>>)>,
    ) {
        let program = self.compile_with(source, names, Wants::Anything, types);
        self.push(name, program);
    }

    /// The error is upstream's detail of what is wrong.
    pub(crate) fn compile(&self, source: &str, names: Names, wants: Wants) -> Result<Program, String> {
        self.compile_with(source, names, wants, None)
    }

    /// With `object` and `oldObject`, and `params`, of known types, to find mistakes in advance.
    pub(crate) fn compile_with(
        &self,
        source: &str,
        names: Names,
        wants: Wants,
        types: Option<(&Arc<Decl>, Option<&Arc<Decl>>)>,
    ) -> Result<Program, String> {
        let mut env = Env::kubernetes()
            .declared("request", REQUEST.clone())
            .declared("namespaceObject", NAMESPACE.clone());
        match types {
            Some((object, _)) => {
                env = env.declared("object", object.clone()).declared("oldObject", object.clone());
            }
            None => env = env.variable("object", Type::Dyn).variable("oldObject", Type::Dyn),
        }
        if names.params {
            env = match types.and_then(|(_, params)| params) {
                Some(params) => env.declared("params", params.clone()),
                None => env.variable("params", Type::Dyn),
            };
        }
        if names.authorizer {
            env = env.variable("authorizer", Type::Opaque("kubernetes.authorization.Authorizer")).variable(
                "authorizer.requestResource",
                Type::Opaque("kubernetes.authorization.ResourceCheck"),
            );
        }
        if names.patches {
            env = env.mutation();
        }
        if self.declared || !self.all.is_empty() {
            let nothing =
                ObjectType { name: "kubernetes.variables".to_owned(), fields: BTreeMap::new(), open: false };
            env = env.variable("variables", Type::Object(Arc::new(nothing)));
            for variable in self.named_in(source).into_iter().map(|at| &self.all[at]) {
                let ty = variable.program.as_ref().map_or(Type::Dyn, |program| program.output().clone());
                env = env.variable(&variable.name, ty);
            }
        }
        let program =
            compile(&env, source).map_err(|issues| format!("compilation failed: {}", render(&issues)))?;
        let output = program.output();
        let fits = match (wants, output) {
            (Wants::Anything, _)
            | (Wants::Bool, Type::Bool)
            | (Wants::Text | Wants::TextOrNull, Type::String)
            | (Wants::TextOrNull, Type::Null) => true,
            (Wants::Configuration, Type::Object(object)) => object.name == "Object",
            (Wants::Patch, Type::List(item)) => {
                matches!(&**item, Type::Object(object) if object.name == "JSONPatch")
            }
            _ => false,
        };
        if fits {
            return Ok(program);
        }
        let must = match wants {
            Wants::Bool => "must evaluate to bool",
            Wants::Text => "must evaluate to string",
            Wants::TextOrNull => "must evaluate to one of [string null_type]",
            Wants::Configuration => "must evaluate to Object",
            Wants::Patch => "must evaluate to list(JSONPatch)",
            Wants::Anything => "must evaluate to any",
        };
        Err(format!("{must} but got {}", output.declared()))
    }
}

fn fields(all: impl IntoIterator<Item = (&'static str, Arc<Decl>, bool)>) -> Vec<(String, Field)> {
    all.into_iter().map(|(name, decl, required)| (name.to_owned(), Field { decl, required })).collect()
}

/// `kubernetes.AdmissionRequest`
static REQUEST: LazyLock<Arc<Decl>> = LazyLock::new(|| {
    let text = Arc::new(Decl::string(None));
    let texts = |names: &[&'static str]| {
        let all: Vec<_> = names.iter().map(|&name| (name, text.clone(), true)).collect();
        fields(all)
    };
    let list = Arc::new(Decl::list(Decl::string(None), ListKind::Atomic, None));
    let kind = Arc::new(Decl::object("kubernetes.GroupVersionKind", texts(&["group", "version", "kind"]), 2));
    let resource = Arc::new(Decl::object(
        "kubernetes.GroupVersionResource",
        texts(&["group", "version", "resource"]),
        2,
    ));
    let extra = Arc::new(Decl::map(Decl::list(Decl::string(None), ListKind::Atomic, None), None));
    let user = fields([
        ("username", text.clone(), false),
        ("uid", text.clone(), false),
        ("groups", list, false),
        ("extra", extra, false),
    ]);
    let user = Arc::new(Decl::object("kubernetes.UserInfo", user, 2));
    let all = fields([
        ("kind", kind.clone(), true),
        ("resource", resource.clone(), true),
        ("subResource", text.clone(), false),
        ("requestKind", kind, true),
        ("requestResource", resource, true),
        ("requestSubResource", text.clone(), false),
        ("name", text.clone(), true),
        ("namespace", text.clone(), false),
        ("operation", text, true),
        ("userInfo", user, true),
        ("dryRun", Arc::new(Decl::boolean()), false),
        ("options", Arc::new(Decl::dynamic()), false),
    ]);
    Arc::new(Decl::object("kubernetes.AdmissionRequest", all, 2))
});

/// `kubernetes.Namespace`: without what namespaces keep for machinery.
static NAMESPACE: LazyLock<Arc<Decl>> = LazyLock::new(|| {
    let text = Arc::new(Decl::string(None));
    let time = Arc::new(Decl {
        ty: Type::Timestamp,
        shape: Shape::DateTime,
        max_elements: 20,
        min_size: 20,
        nullable: false,
    });
    let (number, texts) = (Arc::new(Decl::integer()), Decl::list(Decl::string(None), ListKind::Atomic, None));
    let (texts, map) = (Arc::new(texts), Arc::new(Decl::map(Decl::string(None), None)));
    let metadata = fields([
        ("name", text.clone(), true),
        ("generateName", text.clone(), true),
        ("namespace", text.clone(), true),
        ("labels", map.clone(), true),
        ("annotations", map, true),
        ("UID", text.clone(), true),
        ("creationTimestamp", time.clone(), true),
        ("deletionGracePeriodSeconds", number.clone(), true),
        ("deletionTimestamp", time.clone(), true),
        ("generation", number, true),
        ("resourceVersion", text.clone(), true),
        ("finalizers", texts.clone(), true),
    ]);
    let condition = fields([
        ("status", text.clone(), true),
        ("type", text.clone(), true),
        ("lastTransitionTime", time, true),
        ("message", text.clone(), true),
        ("reason", text.clone(), true),
    ]);
    let conditions =
        Decl::list(Decl::object("kubernetes.NamespaceCondition", condition, 2), ListKind::Atomic, None);
    let status = fields([("conditions", Arc::new(conditions), true), ("phase", text, true)]);
    let all = fields([
        ("metadata", Arc::new(Decl::object("kubernetes.NamespaceMetadata", metadata, 2)), true),
        (
            "spec",
            Arc::new(Decl::object("kubernetes.NamespaceSpec", fields([("finalizers", texts, true)]), 2)),
            true,
        ),
        ("status", Arc::new(Decl::object("kubernetes.NamespaceStatus", status, 2)), true),
    ]);
    Arc::new(Decl::object("kubernetes.Namespace", all, 2))
});

/// One request as expressions see it. Made once for all that look at the same version of the object.
pub(crate) struct Seen {
    object: Json,
    old: Json,
    request: Json,
    /// What conditions see as the request, where that differs: they hear of the resource that was asked for.
    asked: Option<Json>,
    namespace: Json,
    authorizer: Arc<Asking>,
    resource: ResourceQuestion,
    /// What expressions may cost before others have waited long enough: see [`Seen::run`].
    patience: AtomicU64,
}

/// Some milliseconds' worth.
const LITTLE_COST: u64 = 50_000;

impl Seen {
    /// What `work` comes to, which evaluates expressions over this request. A policy may ask for seconds of that: work
    /// that turns out to be long is begun anew where it holds up nobody else.
    pub(crate) async fn run<T>(&self, work: impl Fn() -> T) -> T {
        self.patience.store(LITTLE_COST, Ordering::Relaxed);
        let done = work();
        if self.patience.swap(u64::MAX, Ordering::Relaxed) > 0 {
            return done;
        }
        base_turns::aside(work).await
    }

    fn left(&self) -> u64 {
        self.patience.load(Ordering::Relaxed)
    }
    fn spend(&self, cost: u64) {
        let left = self.left();
        if left < u64::MAX {
            self.patience.store(left.saturating_sub(cost), Ordering::Relaxed);
        }
    }

    /// `object` and `old` in the version of `matched`; the request's namespace as it is stored.
    pub(crate) fn new(
        attributes: &Attributes<'_>,
        matched: &Matched,
        object: Option<&Document>,
        old: Option<&Document>,
        namespace: Option<&Document>,
    ) -> Seen {
        let whole =
            |document: Option<&Document>| document.map_or(Json::Null, |one| Json::Object(one.0.clone()));
        Seen {
            object: whole(object),
            old: whole(old),
            request: request(attributes, matched),
            asked: (matched.gvr != *attributes.gvr).then(|| {
                request(attributes, &Matched { gvr: attributes.gvr.clone(), gvk: matched.gvk.clone() })
            }),
            namespace: namespace.map_or(Json::Null, namespace_object),
            authorizer: Arc::new(Asking {
                authorizer: attributes.lookup.authorizer_handle(),
                user: attributes.user.clone(),
            }),
            resource: ResourceQuestion {
                group: attributes.gvr.group.to_string(),
                resource: attributes.gvr.resource.to_string(),
                subresource: attributes.subresource.to_owned(),
                namespace: attributes.effective_namespace().to_owned(),
                name: attributes.asked_name.to_owned(),
                ..ResourceQuestion::default()
            },
            patience: AtomicU64::new(u64::MAX),
        }
    }

    pub(crate) fn set_object(&mut self, object: &Document) {
        self.object = Json::Object(object.0.clone());
    }
}

/// The request without its object, as upstream shows it.
fn request(attributes: &Attributes<'_>, matched: &Matched) -> Json {
    let kind =
        |gvk: &api_machinery::Gvk| json!({"group": gvk.group, "version": gvk.version, "kind": gvk.kind});
    let resource = |gvr: &api_machinery::Gvr| json!({"group": gvr.group, "version": gvr.version, "resource": gvr.resource});
    let mut request = json!({
        "uid": "",
        "kind": kind(&matched.gvk),
        "resource": resource(&matched.gvr),
        "requestKind": kind(attributes.gvk),
        "requestResource": resource(attributes.gvr),
        "operation": attributes.operation.as_str(),
        "userInfo": user_info(attributes),
        "dryRun": attributes.dry_run,
        "options": attributes.options.to_json(attributes.operation, attributes.dry_run),
    });
    for (name, text) in [
        ("subResource", attributes.subresource),
        ("requestSubResource", attributes.subresource),
        ("name", attributes.asked_name),
        ("namespace", attributes.effective_namespace()),
    ] {
        if !text.is_empty() {
            request[name] = text.into();
        }
    }
    request
}

fn namespace_object(namespace: &Document) -> Json {
    let mut shown = namespace.clone();
    for hidden in ["managedFields", "ownerReferences"] {
        shown.metadata_mut().remove(hidden);
    }
    shown.into_value()
}

/// The cluster's authorizer, asked on behalf of the request's user.
struct Asking {
    authorizer: SharedAuthorizer,
    user: UserInfo,
}

impl Authorize for Asking {
    fn check(&self, question: &Question) -> Decision {
        let service_account;
        let user = match &question.service_account {
            Some((namespace, name)) => {
                service_account = UserInfo::service_account(namespace, name);
                &service_account
            }
            None => &self.user,
        };
        let mut access = Access { verb: question.verb.clone(), ..Access::default() };
        match &question.what {
            What::Path(path) => access.target = Target::Path(path.clone()),
            What::Resource(asked) => {
                access.fields = FieldSelector::parse(&asked.field_selector).unwrap_or_default();
                access.target = Target::Resource {
                    group: asked.group.clone(),
                    version: "*".to_owned(),
                    resource: asked.resource.clone(),
                    subresource: asked.subresource.clone(),
                    namespace: asked.namespace.clone(),
                    name: asked.name.clone(),
                };
            }
        }
        let decision = self.authorizer.decide(user, &access);
        let allowed = decision.is_allowed();
        let (tenant_client::Decision::Allow { reason }
        | tenant_client::Decision::NoOpinion { reason }
        | tenant_client::Decision::Deny { reason }) = decision;
        Decision { allowed, reason, error: None }
    }
}

/// Where one policy's expressions run: a request, its parameters, its variables.
pub(crate) struct Scope<'a> {
    seen: &'a Seen,
    params: Option<&'a Json>,
    variables: &'a Variables,
    /// By position in `variables`; each is evaluated once, and only if somebody names it.
    known: RefCell<BTreeMap<usize, Option<Value<'a>>>>,
    /// Match conditions see no namespace, and the request as it was made.
    conditions: bool,
    /// What variables have cost that no budget has paid for yet.
    unpaid: Cell<u64>,
    /// Why a variable that was named has no value.
    failed: RefCell<Option<String>>,
}

/// Why an expression came to nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failed {
    /// This one did.
    Expression(String),
    /// There is no budget left, so nothing further is evaluated.
    Budget,
}

pub(crate) const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

impl std::fmt::Display for Failed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Failed::Expression(why) => why,
            Failed::Budget => OUT_OF_BUDGET,
        })
    }
}

impl<'a> Scope<'a> {
    pub(crate) fn new(seen: &'a Seen, params: Option<&'a Json>, variables: &'a Variables) -> Scope<'a> {
        Scope {
            seen,
            params,
            variables,
            known: RefCell::default(),
            conditions: false,
            unpaid: Cell::new(0),
            failed: RefCell::default(),
        }
    }

    /// Where match conditions run.
    pub(crate) fn of_conditions(
        seen: &'a Seen,
        params: Option<&'a Json>,
        variables: &'a Variables,
    ) -> Scope<'a> {
        Scope { conditions: true, ..Scope::new(seen, params, variables) }
    }

    /// Runs one compiled expression; `source` is for the message.
    pub(crate) fn eval(
        &self,
        source: &str,
        program: &'a Result<Program, String>,
        budget: &mut Budget,
    ) -> Result<Value<'a>, Failed> {
        let program =
            program.as_ref().map_err(|why| Failed::Expression(format!("compilation error: {why}")))?;
        let most = budget.left.min(self.seen.left());
        let mut own = Budget { left: most, per_call: budget.per_call };
        let outcome = program.eval(self, &mut own);
        let cost = (most - own.left).saturating_add(self.unpaid.take());
        self.seen.spend(cost);
        if cost > budget.left || matches!(outcome, Err(EvalError::Budget)) {
            budget.left = 0;
            return Err(Failed::Budget);
        }
        budget.left -= cost;
        let why_not = self.failed.borrow_mut().take();
        outcome.map_err(|cause| {
            let cause = why_not.unwrap_or_else(|| cause.to_string());
            Failed::Expression(format!("expression '{source}' resulted in error: {cause}"))
        })
    }

    fn variable(&self, name: &str) -> Option<Value<'a>> {
        let Variables { all, places, .. } = self.variables;
        let wanted = *places.get(name)?;
        if let Some(known) = self.known.borrow().get(&wanted) {
            return known.clone();
        }
        // What it needs comes first, so that no chain of variables can nest evaluations.
        let (mut needed, mut left) = (BTreeSet::from([wanted]), vec![wanted]);
        while let Some(at) = left.pop() {
            let names = all[at].program.iter().flat_map(|program| program.names());
            let earlier = names.filter_map(|name| places.get(name).copied()).filter(|place| *place < at);
            left.extend(
                earlier.filter(|place| !self.known.borrow().contains_key(place) && needed.insert(*place)),
            );
        }
        for at in needed {
            let value = self.evaluate(&all[at]);
            self.known.borrow_mut().insert(at, value);
        }
        self.known.borrow().get(&wanted).cloned().flatten()
    }

    fn evaluate(&self, variable: &'a Variable) -> Option<Value<'a>> {
        let name = variable.name.trim_start_matches("variables.");
        let note = |why: String| {
            self.failed.borrow_mut().get_or_insert(why);
            None
        };
        let program = match &variable.program {
            Ok(program) => program,
            Err(why) => return note(format!("composited variable {name:?} fails to compile: {why}")),
        };
        // There may be any number of them, and nobody has paid for the last one yet when the next is computed.
        let left = api_cel::limits::RUNTIME_BUDGET.min(self.seen.left()).saturating_sub(self.unpaid.get());
        let (outcome, cost) =
            program.eval_counted(self, &mut Budget::new(api_cel::limits::PER_CALL_LIMIT.min(left)));
        self.unpaid.set(self.unpaid.get().saturating_add(cost));
        match outcome {
            Ok(value) => Some(value),
            Err(cause) => note(format!("composited variable {name:?} fails to evaluate: {cause}")),
        }
    }
}

impl<'a> Activation<'a> for Scope<'a> {
    fn get(&self, name: &str) -> Option<Value<'a>> {
        let seen = self.seen;
        let asking = || seen.authorizer.clone() as Arc<dyn Authorize>;
        let opaque = |value: AuthorizerValue| Value::Opaque(Arc::new(Opaque::Authorizer(value)));
        match name {
            "object" => Some(Value::from_json(&seen.object)),
            "oldObject" => Some(Value::from_json(&seen.old)),
            "request" => {
                let asked = seen.asked.as_ref().filter(|_| self.conditions);
                Value::typed(asked.unwrap_or(&seen.request), &REQUEST).ok()
            }
            "namespaceObject" if seen.namespace.is_null() || self.conditions => Some(Value::Null),
            "namespaceObject" => Value::typed(&seen.namespace, &NAMESPACE).ok(),
            "params" => Some(self.params.map_or(Value::Null, Value::from_json)),
            "authorizer" => Some(opaque(AuthorizerValue::new(asking()))),
            "authorizer.requestResource" => {
                Some(opaque(AuthorizerValue::of_resource(asking(), seen.resource.clone())))
            }
            _ => self.variable(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attributes::Operation;
    use crate::testing::{Cluster, request as asked};

    const ALL: Names = Names { params: true, authorizer: true, patches: false };

    #[test]
    fn expressions_see_the_request() {
        let cluster = Cluster::default();
        let mut request = asked(&cluster, Operation::Update, "apps/v1/deployments", "", "ns", "web");
        request.user.extra.insert("scopes".to_owned(), vec!["a".to_owned()]);
        let matched = Matched { gvr: request.gvr.clone(), gvk: request.gvk.clone() };
        let document = |replicas: i64| {
            Document::from_value(
                json!({"kind": "Deployment", "metadata": {"name": "web"}, "spec": {"replicas": replicas}}),
            )
        };
        let namespace = Document::from_value(json!({"metadata": {"name": "ns", "labels": {"team": "blue"},
            "creationTimestamp": "2026-11-30T21:00:00Z", "managedFields": []}, "status": {"phase": "Active"}}));
        let attributes = request.attributes();
        let seen =
            Seen::new(&attributes, &matched, document(3).as_ref(), document(2).as_ref(), namespace.as_ref());
        let mut variables = Variables::default();
        for (name, source) in [
            ("replicas", "object.spec.replicas"),
            ("doubled", "variables.replicas * 2"),
            ("broken", "object.spec.nothing"),
            ("unused", "1 / 0"),
        ] {
            variables.add(name, source, ALL).unwrap();
        }
        let params = json!({"max": 5});
        for (source, wanted) in [
            ("object.spec.replicas > oldObject.spec.replicas", "true"),
            ("request.operation == 'UPDATE' && request.name == 'web' && request.namespace == 'ns'", "true"),
            ("request.resource.resource == 'deployments' && request.kind.kind == 'Deployment'", "true"),
            ("request.userInfo.username == 'ann' && 'dev' in request.userInfo.groups", "true"),
            ("request.userInfo.extra['scopes'] == ['a']", "true"),
            ("has(request.subResource)", "false"),
            ("request.dryRun", "false"),
            ("request.options.kind == 'UpdateOptions'", "true"),
            ("namespaceObject.metadata.labels['team'] == 'blue'", "true"),
            ("namespaceObject.metadata.creationTimestamp < timestamp('2027-01-01T00:00:00Z')", "true"),
            ("params.max > object.spec.replicas", "true"),
            ("variables.doubled == 6", "true"),
            ("variables.doubled == 6 || variables.broken == 1", "true"),
            (
                "variables.broken == 1",
                "expression 'variables.broken == 1' resulted in error: composited variable \"broken\" fails to evaluate: no such key: nothing",
            ),
            ("authorizer.group('').resource('pods').check('create').allowed()", "true"),
            ("authorizer.requestResource.check('delete').reason() == 'she may'", "true"),
            ("authorizer.serviceAccount('ns', 'robot').path('/healthz').check('get').allowed()", "false"),
            (
                "object.spec.missing == 1",
                "expression 'object.spec.missing == 1' resulted in error: no such key: missing",
            ),
        ] {
            let program = variables.compile(source, ALL, Wants::Bool);
            let scope = Scope::new(&seen, Some(&params), &variables);
            let got = match scope.eval(source, &program, &mut Budget::new(10_000_000)) {
                Ok(value) => value.as_bool().unwrap().to_string(),
                Err(why) => why.to_string(),
            };
            assert_eq!(got, wanted, "{source}");
        }
    }

    #[test]
    fn mistakes_are_told_in_upstreams_words() {
        let no_names = Names { params: false, authorizer: false, patches: false };
        let mut variables = Variables::default();
        variables.add("known", "1", ALL).unwrap();
        for (source, names, wants, wanted) in [
            ("object.x == 1", ALL, Wants::Bool, ""),
            ("'a'", ALL, Wants::Bool, "must evaluate to bool but got string"),
            ("object.x", ALL, Wants::Bool, "must evaluate to bool but got dyn"),
            ("1", ALL, Wants::TextOrNull, "must evaluate to one of [string null_type] but got int"),
            ("null", ALL, Wants::TextOrNull, ""),
            (
                "params.x == 1",
                no_names,
                Wants::Bool,
                "compilation failed: ERROR: <input>:1:1: undeclared reference to 'params' (in container '')\n | params.x == 1\n | ^",
            ),
            ("variables.known == 1", ALL, Wants::Bool, ""),
            (
                "variables.unknown == 1",
                ALL,
                Wants::Bool,
                "compilation failed: ERROR: <input>:1:10: undefined field 'unknown'\n | variables.unknown == 1\n | .........^",
            ),
        ] {
            let got = variables.compile(source, names, wants).err().unwrap_or_default();
            assert_eq!(got, wanted, "{source}");
        }
    }

    #[tokio::test]
    async fn what_takes_long_is_begun_anew() {
        let cluster = Cluster::default();
        let request = asked(&cluster, Operation::Create, "v1/pods", "", "ns", "x");
        let matched = Matched { gvr: request.gvr.clone(), gvk: request.gvk.clone() };
        let seen = Seen::new(&request.attributes(), &matched, None, None, None);
        let ten = "[0, 1, 2, 3, 4, 5, 6, 7, 8, 9]";
        let nested = |depth: usize| {
            ["a", "b", "c", "d", "e"][..depth]
                .iter()
                .fold("true".to_owned(), |inner, one| format!("{ten}.all({one}, {inner})"))
        };
        for (as_variable, depth, rounds) in [(false, 1, 1), (false, 5, 2), (true, 1, 1), (true, 5, 2)] {
            let mut variables = Variables::default();
            variables.add("heavy", &nested(depth), ALL).unwrap();
            let source = if as_variable { "variables.heavy".to_owned() } else { nested(depth) };
            let program = variables.compile(&source, ALL, Wants::Anything);
            let count = Cell::new(0);
            let evaluate = || {
                count.set(count.get() + 1);
                let scope = Scope::new(&seen, None, &variables);
                scope
                    .eval("", &program, &mut Budget::new(api_cel::limits::RUNTIME_BUDGET))
                    .map(|value| value.as_bool())
            };
            assert_eq!(seen.run(evaluate).await, Ok(Some(true)), "{source}");
            assert_eq!(count.get(), rounds, "{source}");
        }
    }

    #[test]
    fn a_long_chain_of_variables_is_no_deep_one() {
        let mut variables = Variables::default();
        variables.add("v0", "1", ALL).unwrap();
        for at in 1..400 {
            variables.add(&format!("v{at}"), &format!("variables.v{} + 1", at - 1), ALL).unwrap();
        }
        let cluster = Cluster::default();
        let request = asked(&cluster, Operation::Create, "v1/pods", "", "ns", "x");
        let matched = Matched { gvr: request.gvr.clone(), gvk: request.gvk.clone() };
        let seen = Seen::new(&request.attributes(), &matched, None, None, None);
        let scope = Scope::new(&seen, None, &variables);
        let program = variables.compile("variables.v399 == 400", ALL, Wants::Bool);
        let got = scope.eval("", &program, &mut Budget::new(10_000_000)).unwrap();
        assert_eq!(got.as_bool(), Some(true));
        let mut little = Budget::new(100);
        let again = Scope::new(&seen, None, &variables);
        assert_eq!(
            again.eval("", &program, &mut little).unwrap_err(),
            Failed::Budget,
            "the cost of variables is charged to the budget"
        );
    }

    #[test]
    fn variables_cost_no_more_than_a_policy_may() {
        let ten = "[0, 1, 2, 3, 4, 5, 6, 7, 8, 9]";
        let letters = ["a", "b", "c", "d", "e"];
        let heavy = letters.iter().fold("true".to_owned(), |inner, one| format!("{ten}.all({one}, {inner})"));
        let names: Vec<String> = (0..200).map(|at| format!("v{at}")).collect();
        let mut variables = Variables::default();
        names.iter().for_each(|name| variables.add(name, &heavy, ALL).unwrap());
        let all: Vec<String> = names.iter().map(|name| format!("variables.{name}")).collect();
        let program = variables.compile(&all.join(" && "), ALL, Wants::Bool);
        let cluster = Cluster::default();
        let request = asked(&cluster, Operation::Create, "v1/pods", "", "ns", "x");
        let matched = Matched { gvr: request.gvr.clone(), gvk: request.gvk.clone() };
        let seen = Seen::new(&request.attributes(), &matched, None, None, None);
        let scope = Scope::new(&seen, None, &variables);
        let got = scope.eval("", &program, &mut Budget::new(api_cel::limits::RUNTIME_BUDGET));
        assert_eq!(got.unwrap_err(), Failed::Budget);
        let computed = scope.known.borrow().values().flatten().count();
        assert!((1..200).contains(&computed), "{computed}");
    }
}
