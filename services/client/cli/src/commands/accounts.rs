//! The `roadstead account` commands, and the operator's commands for accounts.
//!
//! Not here: signing in and storing the session (`login`).

use std::io::IsTerminal;
use std::path::Path;

use anyhow::Result;
use client_rest::{ClientError, ManagerClient, encode_segment};
use fleet_model::accounts::{
    AccountSecurity, EmailLinkReceipt, OperatorAccount, SessionSummary, TOTP_CODE_FIELD, TotpKey,
    TotpRecoveryCodes,
};
use fleet_model::sign_up::{PendingSignUp, SignUpDecision};
use fleet_model::{EmailAddress, SecretString, Session};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::connect;
use super::login::{prompt_line, read_password, read_secret_file};
use crate::args::ConnectionArgs;
use crate::args::accounts::{
    AccountCommand, EmailLinkArgs, OperatorCommand, SessionCommand, SignUpCommand, TotpCommand,
};
use crate::exit::CliError;
use crate::layout::DataDirLayout;
use crate::output::{TableColumns, age, print_line, print_list, print_one, print_stderr};

const OPERATORS: &str = "/api/v1/fleet/operators";
const SESSIONS: &str = "/api/v1/session/sessions";
const SIGN_UPS: &str = "/api/v1/fleet/sign-ups";

const SECURITY_COLUMNS: TableColumns<AccountSecurity> = TableColumns {
    names: &["VERIFIED", "TOTP", "RECOVERY CODES"],
    optional: &[],
    row: |account| {
        vec![
            account.email_verified.to_string(),
            account.totp_enabled.to_string(),
            account.recovery_codes_left.to_string(),
        ]
    },
};

const KEY_COLUMNS: TableColumns<TotpKey> = TableColumns {
    names: &["KEY", "URI"],
    optional: &[],
    row: |key| vec![key.secret.clone(), key.uri.clone()],
};

const SESSION_COLUMNS: TableColumns<SessionSummary> = TableColumns {
    names: &["ID", "CURRENT", "ADDRESS", "AGE", "CLIENT"],
    optional: &["CLIENT"],
    row: |session| {
        vec![
            session.id.clone(),
            if session.current { "*" } else { "" }.to_owned(),
            session.address.as_deref().unwrap_or("-").to_owned(),
            age(session.created_at),
            session.user_agent.as_deref().unwrap_or("-").to_owned(),
        ]
    },
};

const OPERATOR_COLUMNS: TableColumns<OperatorAccount> = TableColumns {
    names: &["EMAIL", "STATE"],
    optional: &[],
    row: |account| {
        vec![account.name.to_string(), if account.invited { "invited" } else { "active" }.to_owned()]
    },
};

const SIGN_UP_COLUMNS: TableColumns<PendingSignUp> = TableColumns {
    names: &["ORGANIZATION", "EMAIL", "NAME", "NETWORK", "AGE"],
    optional: &["NETWORK"],
    row: |sign_up| {
        vec![
            sign_up.organization.to_string(),
            sign_up.email.to_string(),
            sign_up.name.clone(),
            sign_up.network.clone(),
            age(sign_up.created_at),
        ]
    },
};

pub async fn account(connection: &ConnectionArgs, command: AccountCommand) -> Result<()> {
    match command {
        AccountCommand::SignUp { email } => {
            request_link(&anonymous_client(connection)?, "/api/v1/sign-ups", &email).await?;
            Ok(print_line(&format!(
                "A link was sent to {email}. Open it, or pass it to `roadstead account confirm-sign-up`."
            ))?)
        }
        AccountCommand::ConfirmSignUp { organization, name, link } => {
            let body = json!({"organization": organization, "name": name});
            let done = format!("Created organization {organization}");
            use_link(connection, "/api/v1/sign-ups/confirm", body, link, &done).await
        }
        AccountCommand::ResetPassword { email } => {
            request_link(&anonymous_client(connection)?, "/api/v1/password-resets", &email).await?;
            Ok(print_line(&format!(
                "If {email} has an account, a link was sent to it. Open it, or pass it to `roadstead account set-password`."
            ))?)
        }
        AccountCommand::SetPassword(link) => {
            use_link(connection, "/api/v1/password-resets/confirm", json!({}), link, "Changed your password")
                .await
        }
        AccountCommand::Status(output_args) => {
            let security: AccountSecurity =
                connect(connection)?.client.get("/api/v1/session/security").await?;
            print_one(output_args.output, &security, &SECURITY_COLUMNS)
        }
        AccountCommand::VerifyEmail { code_file: None } => {
            let client = connect(connection)?.client;
            let sent: EmailLinkReceipt =
                client.post("/api/v1/session/email-verification", None::<&()>).await?;
            Ok(print_line(&format!(
                "A link was sent to {}. Open it, or pass it with --code-file.",
                sent.email
            ))?)
        }
        AccountCommand::VerifyEmail { code_file: Some(file) } => {
            let client = connect(connection)?.client;
            let body = json!({"code": read_code(&file)?});
            client.post::<Value>("/api/v1/session/email-verification/confirm", Some(&body)).await?;
            Ok(print_line("Your email address is verified.")?)
        }
        AccountCommand::Totp(command) => totp(&connect(connection)?.client, command).await,
        AccountCommand::Session(SessionCommand::List(output_args)) => {
            let sessions: Vec<SessionSummary> = connect(connection)?.client.all_pages(SESSIONS).await?;
            print_list(output_args.output, &sessions, &SESSION_COLUMNS)
        }
        AccountCommand::Session(SessionCommand::Delete { id }) => {
            connect(connection)?.client.delete(&format!("{SESSIONS}/{}", encode_segment(&id))).await?;
            Ok(print_line(&format!("Ended session {id}."))?)
        }
    }
}

async fn totp(client: &ManagerClient, command: TotpCommand) -> Result<()> {
    match command {
        TotpCommand::Enroll { password_stdin, output_args } => {
            let body = json!({"password": read_password(password_stdin, "Password: ")?});
            let key: TotpKey = client.post("/api/v1/session/totp", Some(&body)).await?;
            print_stderr(
                "Add this key to your authenticator app, and then run `roadstead account totp confirm CODE`.",
            );
            print_one(output_args.output, &key, &KEY_COLUMNS)
        }
        TotpCommand::Confirm { code } => {
            let body = json!({"code": code});
            let codes: TotpRecoveryCodes = client.post("/api/v1/session/totp/confirm", Some(&body)).await?;
            print_stderr(
                "The second factor is on. Store these recovery codes. Each one replaces the app once.",
            );
            Ok(print_line(&codes.recovery_codes.join("\n"))?)
        }
        TotpCommand::Disable { code, password_stdin } => {
            let body = json!({"password": read_password(password_stdin, "Password: ")?, "totp_code": code});
            client.post::<Value>("/api/v1/session/totp/disable", Some(&body)).await?;
            Ok(print_line("The second factor is off.")?)
        }
    }
}

pub(super) async fn operator(connection: &ConnectionArgs, command: OperatorCommand) -> Result<()> {
    let client = connect(connection)?.client;
    match command {
        OperatorCommand::Create { email, output_args } => {
            let invited: OperatorAccount = client.post(OPERATORS, Some(&json!({"name": email}))).await?;
            if !output_args.output.is_table() {
                return print_one(output_args.output, &invited, &OPERATOR_COLUMNS);
            }
            print_delivery(&email, invited.secret, "roadstead login URL --invitation-file FILE --name NAME")
        }
        OperatorCommand::List(output_args) => {
            let operators: Vec<OperatorAccount> = client.all_pages(OPERATORS).await?;
            print_list(output_args.output, &operators, &OPERATOR_COLUMNS)
        }
        OperatorCommand::Delete { email } => {
            client.delete(&format!("{OPERATORS}/{}", encode_segment(email.as_str()))).await?;
            Ok(print_line(&format!("{email} is no longer an operator."))?)
        }
    }
}

pub(super) async fn sign_ups(connection: &ConnectionArgs, command: SignUpCommand) -> Result<()> {
    let client = connect(connection)?.client;
    let (organization, action, done) = match command {
        SignUpCommand::List(output_args) => {
            let pending: Vec<PendingSignUp> = client.all_pages(SIGN_UPS).await?;
            return print_list(output_args.output, &pending, &SIGN_UP_COLUMNS);
        }
        SignUpCommand::Approve { organization } => (organization, "approve", "Approved"),
        SignUpCommand::Reject { organization } => (organization, "reject", "Rejected"),
    };

    let SignUpDecision { email, notified, .. } =
        client.post(&format!("{SIGN_UPS}/{organization}/{action}"), None::<&()>).await?;
    let delivery = if notified { "was sent" } else { "could not be sent" };
    Ok(print_line(&format!("{done} the sign-up of {organization}. A message to {email} {delivery}."))?)
}

pub(super) async fn recover(connection: &ConnectionArgs, email: &EmailAddress) -> Result<()> {
    let receipt =
        request_link(&connect(connection)?.client, "/api/v1/fleet/account-recoveries", email).await?;
    print_delivery(email, receipt.secret, "roadstead account set-password --code-file FILE")
}

fn print_delivery(email: &EmailAddress, code: Option<String>, command: &str) -> Result<()> {
    Ok(print_line(&match code {
        Some(code) => format!("Send this code to {email}. It works once, with `{command}`:\n{code}"),
        None => format!("A link was sent to {email}."),
    })?)
}

async fn request_link(client: &ManagerClient, path: &str, email: &EmailAddress) -> Result<EmailLinkReceipt> {
    Ok(client.post(path, Some(&json!({"email": email}))).await?)
}

/// Sends `body` with the link's code and a password, and prints `done`.
async fn use_link(
    connection: &ConnectionArgs,
    path: &str,
    mut body: Value,
    link: EmailLinkArgs,
    done: &str,
) -> Result<()> {
    let client = anonymous_client(connection)?;
    body["code"] = json!(read_code(&link.code_file)?);
    body["password"] = json!(read_password(link.password_stdin, "Password (at least 12 characters): ")?);
    let response: Value = post_credentials(&client, path, body, link.totp_code).await?;
    // Only a sign-up that needs an approval starts no session.
    if response.get("secret").is_none() {
        return Ok(print_line(
            "The operator must approve your sign-up. You will get the decision by email.",
        )?);
    }

    let session: Session = serde_json::from_value(response)?;
    // The session's secret is not stored, so a failed sign-out does no harm.
    let _ = client_with_token(connection, &session.secret)?.sign_out().await;
    let server = client.server();
    let email = session.user.email;
    Ok(print_line(&format!("{done}. Sign in with `roadstead login {server} --email {email}`."))?)
}

fn anonymous_client(connection: &ConnectionArgs) -> Result<ManagerClient> {
    client_with_token(connection, "")
}

/// Returns a client for `--server`, or for the fleet of `roadstead up`, that ignores the stored credentials.
fn client_with_token(connection: &ConnectionArgs, token: &str) -> Result<ManagerClient> {
    let layout = DataDirLayout::new(connection.data.as_deref().unwrap_or(Path::new(".roadstead")));
    let server = connection.server.clone().or_else(|| std::fs::read_to_string(layout.manager_url()).ok());
    let server =
        server.ok_or_else(|| CliError::Usage("pass the manager's address with --server".to_owned()))?;
    let (ca_pem, _) = super::select_ca(connection.ca_file.as_deref(), &layout, server.trim())?;
    Ok(super::new_client(server.trim(), &ca_pem, token)?)
}

/// Reads a file that contains a code, or a link that ends with one.
pub(super) fn read_code(file: &Path) -> Result<SecretString> {
    let text = read_secret_file(file)?;
    Ok(SecretString::new(text.rsplit('#').next().unwrap_or_default()))
}

/// Returns true if the request failed only because of its second factor.
pub(crate) fn needs_second_factor(error: &ClientError) -> bool {
    error.fields().iter().any(|problem| problem.field == TOTP_CODE_FIELD)
}

/// Sends a request that signs in.
pub(super) async fn start_session(
    client: &ManagerClient,
    path: &str,
    body: Value,
    totp_code: Option<String>,
) -> Result<Session, ClientError> {
    post_credentials(client, path, body, totp_code).await
}

/// Sends a request with a password. On a terminal, it asks for the second factor if the account has one.
async fn post_credentials<T: DeserializeOwned>(
    client: &ManagerClient,
    path: &str,
    mut body: Value,
    totp_code: Option<String>,
) -> Result<T, ClientError> {
    let may_prompt = totp_code.is_none() && std::io::stdin().is_terminal();
    if let Some(code) = totp_code {
        body["totp_code"] = code.into();
    }
    let error = match client.post::<T>(path, Some(&body)).await {
        Err(error) if may_prompt && needs_second_factor(&error) => error,
        outcome => return outcome,
    };
    body["totp_code"] = prompt_line("Code from your authenticator app: ").map_err(|_| error)?.into();
    client.post(path, Some(&body)).await
}
