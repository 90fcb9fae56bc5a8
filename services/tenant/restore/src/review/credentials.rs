//! Reports the credentials that stay invalid or go back to an earlier value. `rules` decides both.

use api_copy::is_token_secret;

use super::{Review, document_at, documents};
use crate::warnings::WarningReason;

impl Review<'_> {
    pub(super) fn check_credentials(&mut self) {
        for (key, secret) in documents(&self.written("secrets")) {
            let has_other_data = || {
                document_at(self.current, key)
                    .is_some_and(|current| current.get("data") != secret.get("data"))
            };
            if is_token_secret(&secret) {
                self.warnings.add(WarningReason::TokenRenewed, key);
            } else if has_other_data() {
                self.warnings.add(WarningReason::SecretReverted, key);
            }
        }

        if self.rules().has_new_keys {
            self.warnings.add_for_cluster(WarningReason::NewCertificateAuthority);
            return;
        }

        for (key, account) in documents(&self.written("serviceaccounts")) {
            if document_at(self.past, key).is_some_and(|past| past.uid() != account.uid()) {
                self.warnings.add(WarningReason::ServiceAccountRecreated, key);
            }
        }
    }
}
