//! The compilation environment: the declarations that an expression may use.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::decl::{DeclField, DeclType, ObjectType};
use crate::parser::ParserOptions;
use crate::types::Type;

/// The variables, functions and types that are available to an expression.
///
/// Start with [`Env::kubernetes`], add variables with the builder methods, and pass the result to `compile`.
/// It is cheap to clone, and the builder methods do not affect other clones.
#[derive(Debug, Clone)]
pub struct Env(Arc<EnvInner>);

#[derive(Debug, Clone)]
struct EnvInner {
    variables: BTreeMap<String, VariableDecl>,
    parser_options: ParserOptions,
    /// Enables `Object{...}`, `JSONPatch{...}` and `jsonpatch.escapeKey` for mutating admission policies.
    mutation: bool,
    /// Enables constant folding: constants are computed at compile time and cost nothing at run time.
    /// Upstream always folds constants, except in some of its cost tests.
    folds_constants: bool,
    json_patch: Arc<ObjectType>,
}

#[derive(Debug, Clone)]
pub(crate) struct VariableDecl {
    pub ty: Type,
    pub decl: Option<Arc<DeclType>>,
}

impl Env {
    /// Returns the base environment of Kubernetes 1.36: the standard functions and the Kubernetes libraries,
    /// without variables.
    ///
    /// Upstream: `k8s.io/apiserver/pkg/cel/environment/base.go`.
    pub fn kubernetes() -> Env {
        let field = |decl: DeclType| DeclField { decl: Arc::new(decl), required: false };
        let fields = [
            ("op".to_owned(), field(DeclType::string(None))),
            ("path".to_owned(), field(DeclType::string(None))),
            ("from".to_owned(), field(DeclType::string(None))),
            ("value".to_owned(), field(DeclType::dynamic())),
        ];
        let json_patch = ObjectType { name: "JSONPatch".to_owned(), fields: fields.into(), open: false };
        Env(Arc::new(EnvInner {
            variables: BTreeMap::new(),
            parser_options: ParserOptions { bindings: false },
            mutation: false,
            folds_constants: true,
            json_patch: Arc::new(json_patch),
        }))
    }

    fn modified(self, change: impl FnOnce(&mut EnvInner)) -> Env {
        let mut inner = Arc::unwrap_or_clone(self.0);
        change(&mut inner);
        Env(Arc::new(inner))
    }

    /// Declares a variable of type `ty` whose size is unknown.
    pub fn variable(self, name: &str, ty: Type) -> Env {
        self.modified(|inner| {
            inner.variables.insert(name.to_owned(), VariableDecl { ty, decl: None });
        })
    }
    /// Declares a variable with a schema, whose size bounds are used for cost estimates.
    pub fn schema_variable(self, name: &str, decl: Arc<DeclType>) -> Env {
        let ty = decl.ty.clone();
        self.schema_variable_with_type(name, ty, decl)
    }
    /// Like `schema_variable`, but with an explicit type, such as an optional of the declared type.
    pub fn schema_variable_with_type(self, name: &str, ty: Type, decl: Arc<DeclType>) -> Env {
        self.modified(|inner| {
            inner.variables.insert(name.to_owned(), VariableDecl { ty, decl: Some(decl) });
        })
    }
    /// Adds the features of mutating admission policies: `Object{...}`, `JSONPatch{...}` and
    /// `jsonpatch.escapeKey`.
    pub fn with_mutation(self) -> Env {
        self.modified(|inner| inner.mutation = true)
    }
    /// Adds `cel.bind`, which is not part of the Kubernetes base environment.
    pub fn with_bindings(self) -> Env {
        self.modified(|inner| inner.parser_options.bindings = true)
    }
    /// Disables constant folding, so constants are computed and charged in every evaluation. Only used to
    /// compare costs with the values in upstream's tests.
    pub fn without_folded_constants(self) -> Env {
        self.modified(|inner| inner.folds_constants = false)
    }

    pub(crate) fn parser_options(&self) -> ParserOptions {
        self.0.parser_options
    }
    pub(crate) fn folds_constants(&self) -> bool {
        self.0.folds_constants
    }
    pub(crate) fn find_variable(&self, name: &str) -> Option<&VariableDecl> {
        self.0.variables.get(name)
    }
    /// Returns the first variable declaration that has a schema, in name order. The cost estimator uses it
    /// for variables that have no declaration of their own, as upstream does.
    pub(crate) fn root_decl(&self) -> Option<&DeclType> {
        self.0.variables.values().find_map(|variable| variable.decl.as_deref())
    }
    pub(crate) fn has_function(&self, name: &str) -> bool {
        self.0.mutation || name != "jsonpatch.escapeKey"
    }

    /// Resolves a type name.
    pub(crate) fn type_named(&self, name: &str) -> Option<Type> {
        Some(match name {
            "bool" => Type::Bool,
            "bytes" => Type::Bytes,
            "double" => Type::Double,
            "int" => Type::Int,
            "uint" => Type::Uint,
            "string" => Type::String,
            "list" => Type::list(Type::Dyn),
            "map" => Type::map(Type::Dyn, Type::Dyn),
            "null_type" => Type::Null,
            "type" => Type::type_of(Type::Error),
            "google.protobuf.Timestamp" => Type::Timestamp,
            "google.protobuf.Duration" => Type::Duration,
            "optional_type" => Type::optional(Type::Dyn),
            "net.IP" => Type::Opaque("net.IP"),
            "net.CIDR" => Type::Opaque("net.CIDR"),
            "JSONPatch" if self.0.mutation => Type::Object(self.0.json_patch.clone()),
            _ if self.0.mutation && (name == "Object" || name.starts_with("Object.")) => {
                let open = ObjectType { name: name.to_owned(), fields: BTreeMap::new(), open: true };
                Type::Object(Arc::new(open))
            }
            _ => return None,
        })
    }
}
