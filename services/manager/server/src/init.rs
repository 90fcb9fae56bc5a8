//! Prepares the database of a new fleet, before any manager runs.

use base_clock::Timestamp;
use base_ids::UserId;
use fleet_model::{EmailAddress, Role, SecretString, User};
use fleet_pki::FleetKey;
use futures::future::BoxFuture;
use manager_core::{authority, secret};
use manager_db as db;
use manager_identity::auth;

use crate::{DatabaseUrl, FleetInit, ManagerError};

/// Creates the schema, the fleet ID and the fleet CA, unless they exist. A manager starts only on an initialized
/// database.
///
/// # Errors
/// Fails if the database cannot be opened or written, or if its CA was wrapped by another fleet key.
pub fn init_fleet<'a>(
    database: &'a DatabaseUrl,
    key: &'a FleetKey,
) -> BoxFuture<'a, Result<FleetInit, ManagerError>> {
    authority::init_fleet(database, key, None)
}

/// Creates the operator account `email` if it is missing, and returns a new API token with the operator role.
/// It needs no running manager. The password of an existing account stays as it is.
///
/// # Errors
/// Fails if the database cannot be written, if the password has an invalid length, or if the account exists and
/// is not an operator.
pub fn create_first_operator<'a>(
    database: &'a DatabaseUrl,
    email: &'a EmailAddress,
    password: &'a SecretString,
) -> BoxFuture<'a, Result<String, ManagerError>> {
    Box::pin(async move {
        let db = db::ManagerDb::open(database).await?;
        let create = async {
            let now = Timestamp::now();
            match db.user_by_email(email).await? {
                Some(existing) => {
                    if !db.is_operator(existing.user.id).await? {
                        return Err(ManagerError::NotOperator(email.clone()));
                    }
                }
                None => {
                    auth::password::check(password)?;
                    let hash = auth::password::PasswordService::new()?
                        .hash(auth::password::LOCAL_CLIENT, password)
                        .await?;
                    let user =
                        User { id: UserId::generate(), email: email.clone(), name: "Operator".to_owned() };
                    db.insert_user(&user, &hash, true, now).await?;
                }
            }

            let secret = secret::generate(secret::TOKEN_PREFIX);
            let token = db::NewToken {
                id: &secret.id,
                description: "created by `roadstead fleet init`",
                role: Role::Operator,
                organization: None,
                cluster: None,
                created_by: None,
                created_by_token: None,
                secret_hash: &secret.hash,
                created_at: now,
                expires_at: None,
            };
            db.put_token(&token).await?;
            Ok(secret.plaintext)
        };

        let token = create.await;
        db.close().await;
        token
    })
}
