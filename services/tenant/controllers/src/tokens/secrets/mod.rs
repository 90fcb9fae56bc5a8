//! Gives a Secret of type `kubernetes.io/service-account-token` its token, and deletes it with its account.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::Header;
use api_reconcile::{Action, Deletion, Plan};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::Value;

use super::{ACCOUNT_UID, account_of, wake_secrets};
use crate::catalog::{ResourceId, res};
use crate::controller::{Change, ChangeKind, Controller, Key, News, Now};
use crate::convert;
use crate::draft::Draft;
use crate::references::References;
use crate::supervisor::WATCHER;
use crate::world::World;

/// Signs the token of a ServiceAccount for the Secret of the given name. The key stays behind it.
pub type TokenSigner = Arc<dyn Fn(&Header, &str) -> Option<String> + Send + Sync>;

/// When the API has an account that the watch has not shown, or gave no answer.
const ASK_AGAIN: Duration = Duration::from_secs(10);

pub struct TokenSecrets {
    signer: Option<TokenSigner>,
    root_ca_pem: String,
    /// By account.
    secrets: References,
    /// By Secret: what the API said of its account. Used once.
    answers: BTreeMap<Key, News>,
    /// By Secret that is gone: the account that may still list it.
    deleted: BTreeMap<Key, Key>,
}

impl Controller for TokenSecrets {
    /// Upstream's runs as the controller manager itself.
    fn name(&self) -> &'static str {
        WATCHER
    }
    fn resources(&self) -> &'static [ResourceId] {
        &[res::SECRETS, res::SERVICE_ACCOUNTS]
    }

    fn concerns(&mut self, _world: &World, change: &Change<'_>, _now: Now, wake: &mut dyn FnMut(Key)) {
        if let (res::SECRETS, ChangeKind::Gone, Some(secret)) = (change.of, change.kind, change.old) {
            self.deleted.extend(account_of(secret).map(|account| (Key::of(res::SECRETS, secret), account)));
        }
        wake_secrets(&mut self.secrets, change, wake);
    }

    fn plan(&mut self, world: &World, key: &Key, _now: Now) -> Plan {
        let (answer, listed_by) = (self.answers.remove(key), self.deleted.remove(key));
        let Some(secret) = Draft::at(world, key) else {
            return Plan::of(
                listed_by.and_then(|account| unlist(world, &account, &key.name)).into_iter().collect(),
            );
        };
        let Some(account) = account_of(secret.object).filter(|_| !world.is_deleting(secret.object)) else {
            return Plan::nothing();
        };
        let is_meant = |uid: &str| ["", uid].contains(&secret.annotation(ACCOUNT_UID).unwrap_or_default());
        if let Some(account) = world.at(&account).filter(|account| is_meant(&account.header.uid.to_string()))
        {
            return Plan::of(self.fill(secret, &account.header).into_iter().collect());
        }
        // The account may be too new for the watch.
        let wanted = format!(
            "/api/v1/namespaces/{}/serviceaccounts/{}",
            key.namespace,
            convert::escape(&account.name)
        );
        let is_gone = match answer {
            Some(News::Read { path, answer }) if path == wanted => match answer {
                Ok(json) => {
                    let account: Value = serde_json::from_slice(&json).unwrap_or_default();
                    account["metadata"]["uid"].as_str().is_some_and(|uid| !is_meant(uid))
                }
                Err(status) => status.is_not_found(),
            },
            _ => return Plan::of(vec![Action::Read { path: wanted }]),
        };
        if !is_gone {
            return Plan::after(ASK_AGAIN);
        }
        let resource_version = Some(secret.resource_version().to_owned());
        Plan::of(vec![Action::Delete(Deletion {
            resource_version,
            ..convert::deletion(world, res::SECRETS, secret.object)
        })])
    }

    fn learn(&mut self, key: &Key, news: &News) {
        self.answers.insert(key.clone(), news.clone());
    }
}

impl TokenSecrets {
    pub fn new(signer: Option<TokenSigner>, root_ca_pem: &str) -> TokenSecrets {
        let (secrets, answers, deleted) = Default::default();
        TokenSecrets { signer, root_ca_pem: root_ca_pem.to_owned(), secrets, answers, deleted }
    }

    fn fill(&self, mut secret: Draft<'_>, account: &Header) -> Option<Action> {
        let before = secret.get("data").cloned();
        if secret.text("data.token").is_empty() {
            let token = self.signer.as_ref()?(account, secret.name())?;
            secret.set("data.token", BASE64.encode(token));
        }
        if secret.text("data.namespace").is_empty() {
            secret.set("data.namespace", BASE64.encode(account.namespace.as_deref()?));
        }
        secret.object_mut("data").insert("ca.crt".to_owned(), BASE64.encode(&self.root_ca_pem).into());
        secret.annotate(ACCOUNT_UID, &account.uid.to_string());
        (secret.get("data") != before.as_ref()).then(|| secret.update())
    }
}

/// Takes a deleted token off its account's `secrets`. Tried once: a name that stays there does no harm.
fn unlist(world: &World, account: &Key, secret: &str) -> Option<Action> {
    let mut account = Draft::at(world, account)?;
    let listed = account.get_mut("secrets")?.as_array_mut()?;
    listed.remove(listed.iter().position(|one| one["name"] == secret)?);
    Some(account.update())
}
