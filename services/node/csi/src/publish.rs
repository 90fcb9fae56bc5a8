//! A volume's way onto the node and off it again.
//!
//! On: record, report as in use, wait for the attachment, stage, publish, grow. Off: the same backwards. A driver's
//! calls may all be repeated, so every try takes the whole way, and nothing remembers how far the last one came.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, SecretReference};
use k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, VolumeAttachment};
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use node_volumes::{CSI_FOLDER, CsiSource, Published, TokenWanted, quantity};
use serde_json::json;
use tokio::time::Instant;

use crate::driver::Driver;
use crate::proto::rpc::Type as Capability;
use crate::proto::{
    CapacityRange, NodeExpandVolumeRequest, NodeGetVolumeStatsRequest, NodePublishVolumeRequest,
    NodeStageVolumeRequest, NodeUnpublishVolumeRequest, NodeUnstageVolumeRequest, VolumeUsage,
};
use crate::records::{Lifecycle, Record, TARGET, entries, remove_mount_point};
use crate::volume::{Volume, pending_size};
use crate::{Csi, CsiError};

/// How long one try waits for an attachment: enough for most clouds, and short because the pod's deletion waits too.
const ATTACH_PATIENCE: Duration = Duration::from_secs(15);

/// A node may read its attachments but not watch them.
const ATTACH_POLL: Duration = Duration::from_millis(500);

const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// A claim's conditions that end when its file system has grown.
const RESIZE_CONDITIONS: [&str; 4] =
    ["Resizing", "FileSystemResizePending", "ControllerResizeError", "NodeResizeError"];

type Strings = BTreeMap<String, String>;

/// One volume of one pod, with its driver.
struct Publication<'a> {
    csi: &'a Csi,
    pod: &'a Pod,
    volume: Volume,
    driver: Arc<Driver>,
    spec: CSIDriverSpec,
    record: Record,
    folder: PathBuf,
}

impl Csi {
    pub(crate) async fn set_up(&self, pod: &Pod, source: CsiSource<'_>) -> Result<Published, CsiError> {
        let one = Publication::read(self, pod, source).await?;
        let _lock = self.records.lock(&one.record).await;
        self.records.add(&one.folder, &one.record)?;
        let context = one.attached().await?;
        one.stage(context.clone()).await?;
        one.publish(context).await?;
        // The pod can work with the old size; `maintain` tries again and tells its owner.
        if let Err(error) = one.expand(source).await {
            tracing::warn!(volume = one.volume.name, %error, "failed to expand file system; will retry");
        }
        Ok(Published {
            path: one.folder.join(TARGET),
            read_only: one.volume.read_only,
            takes_group: one.volume.takes_group(&one.spec, &one.driver.capabilities),
        })
    }

    /// Publishes a volume again if its driver asks for that (`requiresRepublish`), and grows its file system if its
    /// claim does. True when it has grown.
    pub async fn maintain(&self, pod: &Pod, source: CsiSource<'_>) -> Result<bool, CsiError> {
        let one = Publication::read(self, pod, source).await?;
        let _lock = self.records.lock(&one.record).await;
        // The pod has ended meanwhile.
        if self.records.get(&one.folder).is_none() {
            return Ok(false);
        }
        if one.spec.requires_republish == Some(true) {
            one.publish(one.attached().await?).await?;
        }
        one.expand(source).await
    }

    /// How full the volume published at `target` is; nothing if its driver does not say.
    pub async fn usage(&self, target: &Path) -> Result<Vec<VolumeUsage>, CsiError> {
        let Some(record) = target.parent().and_then(|folder| self.records.get(folder)) else {
            return Ok(Vec::new());
        };
        let driver = self.driver(&record.driver_name)?;
        if !driver.can(Capability::GetVolumeStats) {
            return Ok(Vec::new());
        }
        let request =
            NodeGetVolumeStatsRequest { volume_id: record.volume_handle, volume_path: driver.sees(target) };
        let answer = driver.connect()?.node().node_get_volume_stats(request).await;
        Ok(answer.map_err(CsiError::of_call("NodeGetVolumeStats"))?.into_inner().usage)
    }

    /// A volume that fails keeps no other back. [`Csi::run`] tells the cluster what is free.
    pub(crate) async fn tear_down(&self, pod_uid: &str) -> Result<(), CsiError> {
        let all = self.folder_of(pod_uid);
        let mut outcome = Ok(());
        for folder in entries(&all).map_err(CsiError::of_file(&all))? {
            outcome = outcome.and(self.take_back(&folder).await);
        }
        outcome
    }

    async fn take_back(&self, folder: &Path) -> Result<(), CsiError> {
        let Some(record) = self.records.get(folder) else { return self.records.remove(folder) };
        let _lock = self.records.lock(&record).await;
        // Somebody else was faster: the users counted below would all be other pods.
        if self.records.get(folder).is_none() {
            return Ok(());
        }
        let driver = self.driver(&record.driver_name)?;
        let connection = driver.connect()?;
        let (target, volume_id) = (folder.join(TARGET), record.volume_handle.clone());
        let request =
            NodeUnpublishVolumeRequest { volume_id: volume_id.clone(), target_path: driver.sees(&target) };
        undone("NodeUnpublishVolume", connection.node().node_unpublish_volume(request).await)?;
        remove_mount_point(&target)?;
        if let Some(staging) =
            self.staging_path(&driver, &record).filter(|_| self.records.users(&record) == 1)
        {
            let request = NodeUnstageVolumeRequest { volume_id, staging_target_path: driver.sees(&staging) };
            undone("NodeUnstageVolume", connection.node().node_unstage_volume(request).await)?;
            staging.ancestors().take(2).try_for_each(remove_mount_point)?;
        }
        self.records.remove(folder)
    }

    fn folder_of(&self, pod_uid: &str) -> PathBuf {
        self.root.join("pods").join(pod_uid).join(CSI_FOLDER)
    }

    fn staging_path(&self, driver: &Driver, record: &Record) -> Option<PathBuf> {
        let persistent = record.volume_lifecycle_mode == Lifecycle::Persistent;
        (persistent && driver.can(Capability::StageUnstageVolume)).then(|| record.staging_path(&self.root))
    }
}

impl<'a> Publication<'a> {
    async fn read(csi: &'a Csi, pod: &'a Pod, source: CsiSource<'_>) -> Result<Publication<'a>, CsiError> {
        let volume = Volume::of(pod, source);
        let driver = csi.driver(&volume.source.driver)?;
        let object = Api::<CSIDriver>::all(csi.client.clone()).get_opt(&driver.name).await?;
        let spec = object.unwrap_or_default().spec;
        let record = volume.record(&spec, &csi.node_name).map_err(CsiError::Unmet)?;
        let folder = csi.folder_of(&pod.uid().unwrap_or_default()).join(&volume.name);
        Ok(Publication { csi, pod, volume, driver, spec, record, folder })
    }

    /// Waits for the attachment, and gives what the driver's controller says of it to its node.
    async fn attached(&self) -> Result<Strings, CsiError> {
        let Some(name) = &self.record.attachment else { return Ok(Strings::new()) };
        // First, or the volume could be detached between this look and the mount.
        self.csi.report_in_use().await?;
        let attachments = Api::<VolumeAttachment>::all(self.csi.client.clone());
        let deadline = Instant::now() + ATTACH_PATIENCE;
        loop {
            let status = match attachments.get(name).await {
                Ok(found) => found.status.filter(|_| found.metadata.deletion_timestamp.is_none()),
                // One that does not exist is not this node's to read.
                Err(kube::Error::Api(answer)) if matches!(answer.code, 403 | 404) => None,
                Err(error) => return Err(error.into()),
            };
            let status = status.unwrap_or_default();
            if status.attached {
                return Ok(status.attachment_metadata.unwrap_or_default());
            }
            if Instant::now() >= deadline {
                let why = status.attach_error.and_then(|error| error.message);
                let why = why.unwrap_or_else(|| format!("waiting for VolumeAttachment {name}"));
                return Err(CsiError::Unmet(format!("volume is not attached: {why}")));
            }
            tokio::time::sleep(ATTACH_POLL).await;
        }
    }

    async fn stage(&self, publish_context: Strings) -> Result<(), CsiError> {
        let Some(path) = self.csi.staging_path(&self.driver, &self.record) else { return Ok(()) };
        match tokio::fs::create_dir_all(&path).await {
            // A mount whose server is gone does not look like a folder; the driver mends it.
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
            made => made.map_err(CsiError::of_file(&path))?,
        }
        let source = &self.volume.source;
        let request = NodeStageVolumeRequest {
            volume_id: source.volume_handle.clone(),
            publish_context,
            staging_target_path: self.staging_target(),
            volume_capability: Some(self.volume.capability(&self.driver.capabilities)),
            secrets: self.secrets(source.node_stage_secret_ref.as_ref()).await?,
            volume_context: source.volume_attributes.clone().unwrap_or_default(),
        };
        let answer = self.driver.connect()?.node().node_stage_volume(request).await;
        answer.map(drop).map_err(CsiError::of_call("NodeStageVolume"))
    }

    async fn publish(&self, publish_context: Strings) -> Result<(), CsiError> {
        let source = &self.volume.source;
        let mut request = NodePublishVolumeRequest {
            volume_id: source.volume_handle.clone(),
            publish_context,
            staging_target_path: self.staging_target(),
            target_path: self.driver.sees(&self.folder.join(TARGET)),
            volume_capability: Some(self.volume.capability(&self.driver.capabilities)),
            readonly: self.volume.read_only,
            secrets: self.secrets(source.node_publish_secret_ref.as_ref()).await?,
            volume_context: self.volume.context(self.pod, &self.spec),
        };
        if let Some(tokens) = self.tokens().await? {
            let in_secrets = self.spec.service_account_token_in_secrets == Some(true);
            let place = if in_secrets { &mut request.secrets } else { &mut request.volume_context };
            place.insert(TOKENS.to_owned(), tokens);
        }
        let answer = self.driver.connect()?.node().node_publish_volume(request).await;
        answer.map(drop).map_err(CsiError::of_call("NodePublishVolume"))
    }

    async fn expand(&self, source: CsiSource<'_>) -> Result<bool, CsiError> {
        let CsiSource::Claim(bound) = source else { return Ok(false) };
        let Some(size) = pending_size(bound).filter(|_| !self.volume.read_only) else { return Ok(false) };
        if !self.driver.can(Capability::ExpandVolume) {
            return Err(CsiError::Unmet(format!(
                "driver {} does not expand volumes on nodes",
                self.driver.name
            )));
        }
        let request = NodeExpandVolumeRequest {
            volume_id: self.record.volume_handle.clone(),
            volume_path: self.driver.sees(&self.folder.join(TARGET)),
            capacity_range: quantity::whole(size).map(|required_bytes| CapacityRange { required_bytes }),
            staging_target_path: self.staging_target(),
            volume_capability: Some(self.volume.capability(&self.driver.capabilities)),
            secrets: self.secrets(self.volume.source.node_expand_secret_ref.as_ref()).await?,
        };
        let answer = self.driver.connect()?.node().node_expand_volume(request).await;
        answer.map_err(CsiError::of_call("NodeExpandVolume"))?;

        let claim = &bound.claim;
        let mut conditions =
            claim.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
        conditions.retain(|one| !RESIZE_CONDITIONS.contains(&one.type_.as_str()));
        let patch = json!({
            "metadata": { "resourceVersion": claim.resource_version() },
            "status": { "capacity": { "storage": size }, "conditions": conditions, "allocatedResourceStatuses": null },
        });
        let namespace = claim.namespace().unwrap_or_default();
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.csi.client.clone(), &namespace);
        claims.patch_status(&claim.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await?;
        Ok(true)
    }

    fn staging_target(&self) -> String {
        let path = self.csi.staging_path(&self.driver, &self.record);
        path.map(|path| self.driver.sees(&path)).unwrap_or_default()
    }

    async fn secrets(&self, reference: Option<&SecretReference>) -> Result<Strings, CsiError> {
        let Some(SecretReference { namespace: Some(namespace), name: Some(name) }) = reference else {
            return Ok(Strings::new());
        };
        let secret = self.csi.sources.secret(namespace, name).await.map_err(CsiError::Unmet)?;
        let secret = secret.ok_or_else(|| CsiError::Unmet(format!("secret {namespace}/{name} not found")))?;
        let values = secret.data.into_iter().flatten();
        Ok(values.map(|(key, value)| (key, String::from_utf8_lossy(&value.0).into_owned())).collect())
    }

    /// Tokens of the pod's service account by audience, for drivers that act in its name (KEP-1855).
    async fn tokens(&self) -> Result<Option<String>, CsiError> {
        let mut tokens = BTreeMap::new();
        for request in self.spec.token_requests.as_deref().unwrap_or_default() {
            let account = self.pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone());
            let wanted = TokenWanted {
                namespace: self.pod.namespace().unwrap_or_default(),
                service_account: account.unwrap_or_default(),
                pod_name: self.pod.name_any(),
                pod_uid: self.pod.uid().unwrap_or_default(),
                audience: Some(request.audience.clone()).filter(|audience| !audience.is_empty()),
                lifetime_s: request.expiration_seconds.unwrap_or(3600),
            };
            let token = self.csi.sources.token(&wanted).await.map_err(CsiError::Unmet)?;
            let told = json!({ "token": token.token, "expirationTimestamp": token.expires.to_string() });
            tokens.insert(&request.audience, told);
        }
        Ok((!tokens.is_empty()).then(|| json!(tokens).to_string()))
    }
}

/// A volume that the driver does not know is gone. Were it still mounted, its folder could not be removed.
fn undone<T>(call: &'static str, answer: Result<T, tonic::Status>) -> Result<(), CsiError> {
    match answer {
        Err(status) if status.code() != tonic::Code::NotFound => Err(CsiError::Driver { call, status }),
        _ => Ok(()),
    }
}
