//! Reports the credentials that stay invalid or go back to an earlier value. `rules` decides both.

use base_fair_cpu::pace;

use super::{PlanKind, Review, document_at, documents, str_at};
use crate::entries_of;
use crate::warnings::WarningReason;

impl Review<'_> {
    pub(super) fn check_credentials(&mut self) {
        self.report_missing_tokens();
        if self.is_fork() {
            self.warnings.add_for_cluster(WarningReason::NewCertificateAuthority);
            return;
        }

        for (key, account) in documents(&self.written("serviceaccounts")) {
            if document_at(self.past, key).is_some_and(|past| past.uid() != account.uid()) {
                self.warnings.add(WarningReason::ServiceAccountRecreated, key);
            }
        }

        for (key, secret) in documents(&self.written("secrets")) {
            if document_at(self.current, key).is_some_and(|current| current.get("data") != secret.get("data"))
            {
                self.warnings.add(WarningReason::SecretReverted, key);
            }
        }
    }

    /// Join tokens are left out, because node pools create and delete them all the time.
    fn report_missing_tokens(&mut self) {
        let missing = entries_of(self.past, "secrets").filter(|entry| {
            pace();
            let is_absent = !self.desired.contains_key(&entry.key);
            match self.kind {
                PlanKind::Undelete(deleted) => {
                    is_absent && deleted.contains(&entry.key) && !self.current.contains_key(&entry.key)
                }
                PlanKind::Restore | PlanKind::Fork => is_absent,
            }
        });

        for (key, secret) in documents(missing) {
            if str_at(&secret, "type") == "kubernetes.io/service-account-token" {
                self.warnings.add(WarningReason::TokenNotRestored, key);
            }
        }
    }
}
