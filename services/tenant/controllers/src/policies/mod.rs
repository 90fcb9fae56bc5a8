//! Policy controllers: disruption budgets, resource quotas, aggregated ClusterRoles and admission policy type
//! checks.

pub(crate) mod budgets;
pub(crate) mod quotas;
pub(crate) mod roles;
pub(crate) mod types;
