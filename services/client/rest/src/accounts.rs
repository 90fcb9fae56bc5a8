//! Endpoints for signing in and up, the security of an account, and operator accounts.

use base_ids::Slug;
use fleet_model::accounts::{
    AccountSecurity, ConfirmPasswordReset, ConfirmSignUp, ConfirmationCode, CreateEmailLink,
    CreateOperatorAccount, CreateTotp, DisableTotp, EmailLinkReceipt, OperatorAccount, SessionSummary,
    StaffRole, TotpKey, TotpRecoveryCodes,
};
use fleet_model::sign_up::{PendingSignUp, SignUpDecision};
use fleet_model::sso::{CliCredential, CreateTokenExchange, RedeemCliCode};
use fleet_model::{AcceptInvitation, CreateSession, EmailAddress, SecretString, Session};

use crate::{ManagerClient, Result, encode_segment};

/// The result of a confirmed sign-up.
#[derive(Debug, serde::Deserialize)]
#[serde(untagged)]
pub enum SignUpOutcome {
    SignedIn(Session),
    NeedsApproval(PendingSignUp),
}

impl ManagerClient {
    pub async fn create_session(&self, request: CreateSession) -> Result<Session> {
        self.post("/api/v1/sessions", Some(&request)).await
    }
    pub async fn accept_invitation(&self, request: AcceptInvitation) -> Result<Session> {
        self.post("/api/v1/invitations/accept", Some(&request)).await
    }
    pub async fn exchange_token(&self, request: &CreateTokenExchange) -> Result<CliCredential> {
        self.post("/api/v1/token-exchanges", Some(request)).await
    }
    pub async fn redeem_cli_code(&self, request: &RedeemCliCode) -> Result<CliCredential> {
        self.post("/api/v1/cli-sign-ins", Some(request)).await
    }
    pub async fn sessions(&self) -> Result<Vec<SessionSummary>> {
        self.all_pages("/api/v1/session/sessions").await
    }
    pub async fn end_session(&self, id: &str) -> Result<()> {
        self.delete(&format!("/api/v1/session/sessions/{}", encode_segment(id))).await
    }

    pub async fn start_sign_up(&self, email: EmailAddress) -> Result<EmailLinkReceipt> {
        self.post("/api/v1/sign-ups", Some(&CreateEmailLink { email })).await
    }
    pub async fn confirm_sign_up(&self, request: ConfirmSignUp) -> Result<SignUpOutcome> {
        self.post("/api/v1/sign-ups/confirm", Some(&request)).await
    }
    pub async fn pending_sign_ups(&self) -> Result<Vec<PendingSignUp>> {
        self.all_pages("/api/v1/fleet/sign-ups").await
    }
    pub async fn approve_sign_up(&self, org: &Slug) -> Result<SignUpDecision> {
        self.post(&format!("/api/v1/fleet/sign-ups/{org}/approve"), None::<&()>).await
    }
    pub async fn reject_sign_up(&self, org: &Slug) -> Result<SignUpDecision> {
        self.post(&format!("/api/v1/fleet/sign-ups/{org}/reject"), None::<&()>).await
    }

    pub async fn start_password_reset(&self, email: EmailAddress) -> Result<EmailLinkReceipt> {
        self.post("/api/v1/password-resets", Some(&CreateEmailLink { email })).await
    }
    pub async fn confirm_password_reset(&self, request: ConfirmPasswordReset) -> Result<Session> {
        self.post("/api/v1/password-resets/confirm", Some(&request)).await
    }
    /// Creates a link that resets the password without the second factor. Operator only.
    pub async fn recover_account(&self, email: EmailAddress) -> Result<EmailLinkReceipt> {
        self.post("/api/v1/fleet/account-recoveries", Some(&CreateEmailLink { email })).await
    }

    pub async fn account_security(&self) -> Result<AccountSecurity> {
        self.get("/api/v1/session/security").await
    }
    pub async fn start_email_verification(&self) -> Result<EmailLinkReceipt> {
        self.post("/api/v1/session/email-verification", None::<&()>).await
    }
    pub async fn confirm_email_verification(&self, code: SecretString) -> Result<AccountSecurity> {
        self.post("/api/v1/session/email-verification/confirm", Some(&ConfirmationCode { code })).await
    }
    /// Creates the key of a second factor, which has no effect until [`ManagerClient::confirm_totp`].
    pub async fn create_totp(&self, password: SecretString) -> Result<TotpKey> {
        self.post("/api/v1/session/totp", Some(&CreateTotp { password })).await
    }
    pub async fn confirm_totp(&self, code: SecretString) -> Result<TotpRecoveryCodes> {
        self.post("/api/v1/session/totp/confirm", Some(&ConfirmationCode { code })).await
    }
    pub async fn disable_totp(&self, request: &DisableTotp) -> Result<AccountSecurity> {
        self.post("/api/v1/session/totp/disable", Some(request)).await
    }

    pub async fn operators(&self) -> Result<Vec<OperatorAccount>> {
        self.all_pages("/api/v1/fleet/operators").await
    }
    pub async fn create_operator(&self, name: EmailAddress, role: StaffRole) -> Result<OperatorAccount> {
        self.post("/api/v1/fleet/operators", Some(&CreateOperatorAccount { name, role })).await
    }
    pub async fn delete_operator(&self, name: &EmailAddress) -> Result<()> {
        self.delete(&format!("/api/v1/fleet/operators/{}", encode_segment(name.as_str()))).await
    }
}
