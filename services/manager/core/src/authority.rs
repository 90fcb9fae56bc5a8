//! The fleet CA: its storage, and this manager's own certificate.
//!
//! Not here: its rotation (`manager-operations`), the names in certificates (`fleet-pki`), and the certificate
//! of the REST API (`manager-http`).

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use base_ids::FleetId;
use base_mtls::TlsIdentity;
use base_net::pki::{Ca, CertificateProfile, PkiError, public_key_hash};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use fleet_model::enrollment::RotationPhase;
use fleet_model::fleet::FleetRole;
use fleet_model::version::BuildVersion;
use fleet_pki::{FleetKey, MemberSubject, bundle_digest, is_renewal_due};
use futures::future::BoxFuture;
use manager_db::{AuthorityRow, DatabaseUrl, DbError, ManagerDb, StoredCa};
use parking_lot::RwLock;

use crate::CoreState;
use crate::config::ManagerConfig;
use crate::error::ManagerError;
use crate::reencrypt::reencrypt_text;
use crate::secret::random_hex;

/// The purpose for which the fleet key wraps CA keys.
const WRAP_PURPOSE: &str = "fleet-ca";

/// Interval at which the wall clock is compared with the expiry of this manager's certificate.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The result of [`init_fleet`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FleetInit {
    /// The fleet's CA certificate. During a rotation there are two, and the first one signs.
    pub ca_pem: String,
    /// `sha256:<hex>` of the signing CA's public key.
    pub ca_hash: String,
    /// False if the fleet was initialized already.
    pub created: bool,
}

/// Creates the schema, the fleet ID and the fleet CA, unless they exist. A manager starts only on an initialized
/// database. Tests pass the `ca` of their fake cells; otherwise one is generated.
///
/// # Errors
/// Fails if the database cannot be opened or written, or if its CA was wrapped by another fleet key.
pub fn init_fleet<'a>(
    database: &'a DatabaseUrl,
    key: &'a FleetKey,
    ca: Option<&'a Ca>,
) -> BoxFuture<'a, Result<FleetInit, ManagerError>> {
    Box::pin(async move {
        let db = ManagerDb::open(database).await?;
        let init = async {
            let mut created = false;
            if db.authority().await?.is_none() {
                db.claim_fleet(FleetId::generate()).await?;
                let ca = match ca {
                    Some(ca) => wrap(key, ca),
                    None => wrap(key, &generate_ca()?),
                };
                created = db.insert_authority(&ca, BuildVersion::current().max_format).await?;
            }
            let loaded = LoadedAuthority::read(&db, key).await?;
            Ok(FleetInit { ca_pem: loaded.bundle_pem, ca_hash: loaded.ca_hash, created })
        };
        let init = init.await;
        db.close().await;
        init
    })
}

/// Returns true if [`init_fleet`] has run on the database, which then depends on its fleet key.
///
/// # Errors
/// Fails if the database cannot be opened or migrated.
pub fn is_initialized(database: &DatabaseUrl) -> BoxFuture<'_, Result<bool, DbError>> {
    Box::pin(async move {
        let db = ManagerDb::open(database).await?;
        let authority = db.authority().await;
        db.close().await;
        Ok(authority?.is_some())
    })
}

/// Generates a CA with a unique name, because peers tell CAs apart by name.
pub fn generate_ca() -> Result<Ca, PkiError> {
    Ca::generate(&format!("roadstead-fleet-{}", random_hex::<8>()))
}

pub fn wrap(key: &FleetKey, ca: &Ca) -> StoredCa {
    let wrapped_key = STANDARD.encode(key.encrypt(WRAP_PURPOSE, ca.key_pem().as_bytes()));
    StoredCa { cert_pem: ca.cert_pem().to_owned(), wrapped_key }
}

/// Returns `ca` with its key wrapped by the active fleet key.
pub fn rewrap(key: &FleetKey, ca: &StoredCa) -> StoredCa {
    let wrapped_key =
        reencrypt_text(key, WRAP_PURPOSE, &ca.wrapped_key).unwrap_or_else(|| ca.wrapped_key.clone());
    StoredCa { cert_pem: ca.cert_pem.clone(), wrapped_key }
}

/// The fleet's CAs in one epoch.
pub struct LoadedAuthority {
    pub row: AuthorityRow,
    pub signing_ca: Arc<Ca>,
    pub ca_hash: String,
    pub bundle_pem: String,
    pub bundle_digest: String,
}

impl LoadedAuthority {
    async fn read(db: &ManagerDb, key: &FleetKey) -> Result<LoadedAuthority, ManagerError> {
        let row = db.authority().await?.ok_or(ManagerError::NotInitialized)?;
        let wrapped_key = STANDARD.decode(&row.signing.wrapped_key).unwrap_or_default();
        let key_pem = key.decrypt(WRAP_PURPOSE, &wrapped_key).map_err(|_| ManagerError::WrongFleetKey)?;
        let bundle_pem = [&row.signing.cert_pem, &row.other.cert_pem]
            .into_iter()
            .filter(|pem| !pem.is_empty())
            .map(|pem| if pem.ends_with('\n') { pem.clone() } else { format!("{pem}\n") })
            .collect::<String>();
        Ok(LoadedAuthority {
            signing_ca: Arc::new(Ca::from_pem(&row.signing.cert_pem, &String::from_utf8_lossy(&key_pem))?),
            ca_hash: public_key_hash(&row.signing.cert_pem)?,
            bundle_digest: bundle_digest(&bundle_pem),
            bundle_pem,
            row,
        })
    }

    pub fn phase(&self) -> RotationPhase {
        match self.row.epoch % 3 {
            1 => RotationPhase::Trusting,
            2 => RotationPhase::Reissuing,
            _ => RotationPhase::Idle,
        }
    }
}

/// The fleet's CAs as this manager last read them, and its certificate from them.
pub struct FleetAuthority {
    current: RwLock<Arc<LoadedAuthority>>,
    profile: CertificateProfile,
    pub identity: TlsIdentity,
}

impl FleetAuthority {
    /// Reads the CAs and issues this manager's certificate, which exists only in memory.
    pub async fn open(db: &ManagerDb, config: &ManagerConfig) -> Result<FleetAuthority, ManagerError> {
        let loaded = LoadedAuthority::read(db, &config.fleet_key).await?;
        let name = config.name.clone();
        let zone = config.zone.clone();
        let profile = MemberSubject {
            id: config.id,
            role: FleetRole::Manager,
            name,
            zone,
            dedicated: false,
            shard: Default::default(),
        }
        .profile();
        let identity = TlsIdentity::new(&loaded.bundle_pem, &loaded.signing_ca.issue(&profile)?)?;
        Ok(FleetAuthority { current: RwLock::new(Arc::new(loaded)), profile, identity })
    }

    pub fn current(&self) -> Arc<LoadedAuthority> {
        self.current.read().clone()
    }

    pub fn signing_ca(&self) -> Arc<Ca> {
        self.current.read().signing_ca.clone()
    }

    pub fn bundle_pem(&self) -> String {
        self.current.read().bundle_pem.clone()
    }

    /// Follows the database. `settings::reload` is the only caller, and it runs one reload at a time.
    pub async fn reload(&self, db: &ManagerDb, key: &FleetKey) -> Result<(), ManagerError> {
        let loaded = LoadedAuthority::read(db, key).await?;
        let mut current = self.current.write();
        if current.row != loaded.row {
            self.reissue(&loaded)?;
            *current = Arc::new(loaded);
        }
        Ok(())
    }

    /// Renews this manager's certificate if half of its lifetime has passed.
    pub(crate) fn renew_if_due(&self) -> Result<(), ManagerError> {
        match is_renewal_due(self.identity.expires_at(), SystemTime::now()) {
            // The lock keeps a concurrent reload from being overwritten.
            true => self.reissue(&self.current.read()),
            false => Ok(()),
        }
    }

    fn reissue(&self, loaded: &LoadedAuthority) -> Result<(), ManagerError> {
        Ok(self.identity.replace(&loaded.bundle_pem, &loaded.signing_ca.issue(&self.profile)?)?)
    }
}

/// Keeps this manager's certificate valid. It needs no database. Never returns.
pub async fn renew_own_certificate(state: Arc<CoreState>) {
    loop {
        base_ticks::tick(RENEWAL_CHECK_INTERVAL).await;
        if let Err(error) = state.authority.renew_if_due() {
            tracing::error!(error = %base_error::chain(&error), "failed to renew the manager's certificate");
        }
    }
}
