//! The files of configMap, secret, downwardAPI and projected volumes.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{
    ConfigMap, DownwardAPIVolumeFile, KeyToPath, Pod, Secret, ServiceAccountTokenProjection, Volume,
    VolumeProjection,
};

use crate::atomic::{FileProjection, FileProjections};
use crate::budget::ByteBudget;
use crate::downward;
use crate::sources::{PodCredential, TokenParams, VolumeSources};

/// A service account token is valid for an hour unless the pod requests otherwise, and for at least ten
/// minutes.
const TOKEN_LIFETIME_S: i64 = 3600;
const TOKEN_LIFETIME_MIN_S: i64 = 600;

/// File mode used when the volume specifies none.
const DEFAULT_MODE: i32 = 0o644;

/// Maximum size of one volume's files. It leaves room for dozens of ConfigMaps of the largest size.
const VOLUME_LIMIT_MIB: usize = 64;

/// The files of a volume that have been collected so far.
struct VolumeFiles {
    by_path: FileProjections,
    budget: ByteBudget,
}

impl VolumeFiles {
    fn add(&mut self, path: String, file: FileProjection) -> Result<(), String> {
        self.budget.spend(stored_bytes(&path, &file))?;
        self.by_path.insert(path, file);
        Ok(())
    }
}

/// Estimates the space of a file: its data, and a block for itself and each of its directories.
pub(crate) fn stored_bytes(path: &str, file: &FileProjection) -> usize {
    file.data.len() + 4096 * path.split('/').count()
}

/// Returns the files of a volume, or `None` if this kind of volume has no content from the API.
pub(crate) async fn volume_files(
    pod: &Pod,
    volume: &Volume,
    sources: &dyn VolumeSources,
) -> Result<Option<FileProjections>, String> {
    let budget = ByteBudget::new("the volume's files", VOLUME_LIMIT_MIB);
    let mut files = VolumeFiles { by_path: FileProjections::new(), budget };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();

    if let Some(source) = &volume.config_map {
        let optional = source.optional.unwrap_or(false);
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        let values = read_config_map(sources, namespace, &source.name, optional).await?;
        add_keys(&mut files, values, source.items.as_deref(), mode, optional, MISSING_CONFIG_KEY)?;
    } else if let Some(source) = &volume.secret {
        let name = source.secret_name.as_deref().unwrap_or_default();
        let optional = source.optional.unwrap_or(false);
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        let values = read_secret(sources, namespace, name, optional).await?;
        add_keys(&mut files, values, source.items.as_deref(), mode, optional, MISSING_SECRET_KEY)?;
    } else if let Some(source) = &volume.downward_api {
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        add_downward_api_items(&mut files, pod, source.items.as_deref().unwrap_or_default(), mode, sources)?;
    } else if let Some(source) = &volume.projected {
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        for (index, projection) in source.sources.iter().flatten().enumerate() {
            let id = format!("{}/{index}", volume.name);
            add_projection(&mut files, pod, &id, projection, mode, sources).await?;
        }
    } else {
        return Ok(None);
    }
    Ok(Some(files.by_path))
}

async fn add_projection(
    files: &mut VolumeFiles,
    pod: &Pod,
    id: &str,
    projection: &VolumeProjection,
    mode: i32,
    sources: &dyn VolumeSources,
) -> Result<(), String> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    if let Some(source) = &projection.config_map {
        let optional = source.optional.unwrap_or(false);
        let values = read_config_map(sources, namespace, &source.name, optional).await?;
        add_keys(files, values, source.items.as_deref(), mode, optional, MISSING_CONFIG_KEY)
    } else if let Some(source) = &projection.secret {
        let optional = source.optional.unwrap_or(false);
        let values = read_secret(sources, namespace, &source.name, optional).await?;
        add_keys(files, values, source.items.as_deref(), mode, optional, MISSING_SECRET_KEY)
    } else if let Some(source) = &projection.downward_api {
        add_downward_api_items(files, pod, source.items.as_deref().unwrap_or_default(), mode, sources)
    } else if let Some(source) = &projection.service_account_token {
        add_token(files, pod, source, mode, sources).await
    } else if let Some(source) = &projection.cluster_trust_bundle {
        let anchors = sources.trust_anchors(source).await?;
        files.add(source.path.clone(), private_file(pod, anchors, mode))
    } else if let Some(source) = &projection.pod_certificate {
        let PodCredential { key, chain } = sources.pod_credential(pod, id, source).await?;
        for (path, content) in [
            (&source.credential_bundle_path, format!("{key}{chain}")),
            (&source.key_path, key),
            (&source.certificate_chain_path, chain),
        ] {
            if let Some(path) = path {
                files.add(path.clone(), private_file(pod, content, mode))?;
            }
        }
        Ok(())
    } else {
        Err("a projected source is empty, or needs a newer version of Kubernetes".to_owned())
    }
}

async fn add_token(
    files: &mut VolumeFiles,
    pod: &Pod,
    source: &ServiceAccountTokenProjection,
    mode: i32,
    sources: &dyn VolumeSources,
) -> Result<(), String> {
    let meta = &pod.metadata;
    let spec = pod.spec.as_ref();
    let account = spec.and_then(|spec| spec.service_account_name.as_deref()).unwrap_or_default();
    let request = TokenParams {
        namespace: meta.namespace.clone().unwrap_or_default(),
        service_account: if account.is_empty() { "default" } else { account }.to_owned(),
        pod_name: meta.name.clone().unwrap_or_default(),
        pod_uid: meta.uid.clone().unwrap_or_default(),
        audience: source.audience.clone().filter(|audience| !audience.is_empty()),
        lifetime_s: source.expiration_seconds.unwrap_or(TOKEN_LIFETIME_S).max(TOKEN_LIFETIME_MIN_S),
    };
    let token = sources.token(&request).await?;
    files.add(source.path.clone(), private_file(pod, token.token, mode))
}

/// Restricts a file to the pod's user or group if one is known. Otherwise every user in the pod must be able to
/// read it.
fn private_file(pod: &Pod, content: String, mode: i32) -> FileProjection {
    let uid = common_user(pod);
    let fs_group = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()?.fs_group);
    let mode = if uid.is_some() || fs_group.is_some() { 0o600 } else { mode_bits(mode) };
    FileProjection { data: content.into_bytes(), mode, uid }
}

/// Returns the UID that all containers of the pod run as, if the spec sets the same one for all.
fn common_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let default = spec.security_context.as_ref().and_then(|context| context.run_as_user);
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let users = containers.map(|container| {
        container
            .security_context
            .as_ref()
            .and_then(|container_context| container_context.run_as_user)
            .or(default)
    });
    let mut users: Vec<Option<i64>> = users.collect();
    users.dedup();
    match users.as_slice() {
        [Some(user)] => u32::try_from(*user).ok(),
        _ => None,
    }
}

/// Upstream's error messages for a missing key.
const MISSING_CONFIG_KEY: &str = "configmap references non-existent config key";
const MISSING_SECRET_KEY: &str = "references non-existent secret key";

type SourceData = Option<BTreeMap<String, Vec<u8>>>;

async fn read_config_map(
    sources: &dyn VolumeSources,
    namespace: &str,
    name: &str,
    optional: bool,
) -> Result<SourceData, String> {
    match sources.config_map(namespace, name).await? {
        Some(config_map) => Ok(Some(config_map_values(config_map))),
        None if optional => Ok(None),
        None => Err(format!("configmap \"{name}\" not found")),
    }
}

async fn read_secret(
    sources: &dyn VolumeSources,
    namespace: &str,
    name: &str,
    optional: bool,
) -> Result<SourceData, String> {
    match sources.secret(namespace, name).await? {
        Some(secret) => Ok(Some(secret_values(secret))),
        None if optional => Ok(None),
        None => Err(format!("secret \"{name}\" not found")),
    }
}

fn config_map_values(config_map: ConfigMap) -> BTreeMap<String, Vec<u8>> {
    let text = config_map.data.into_iter().flatten().map(|(key, value)| (key, value.into_bytes()));
    let binary = config_map.binary_data.into_iter().flatten().map(|(key, ByteString(value))| (key, value));
    text.chain(binary).collect()
}

fn secret_values(secret: Secret) -> BTreeMap<String, Vec<u8>> {
    secret.data.into_iter().flatten().map(|(key, ByteString(value))| (key, value)).collect()
}

/// Adds a file for every key, or only for the keys in `items`, at the paths given there.
fn add_keys(
    files: &mut VolumeFiles,
    values: SourceData,
    items: Option<&[KeyToPath]>,
    mode: i32,
    optional: bool,
    missing_key_message: &str,
) -> Result<(), String> {
    let Some(values) = values else { return Ok(()) };
    let Some(items) = items.filter(|items| !items.is_empty()) else {
        let to_file = |data| FileProjection { data, mode: mode_bits(mode), uid: None };
        return values.into_iter().try_for_each(|(key, data)| files.add(key, to_file(data)));
    };
    for item in items {
        match values.get(&item.key) {
            Some(data) => {
                let mode = mode_bits(item.mode.unwrap_or(mode));
                files.add(item.path.clone(), FileProjection { data: data.clone(), mode, uid: None })?;
            }
            None if optional => {}
            None => return Err(format!("{missing_key_message}: {}", item.key)),
        }
    }
    Ok(())
}

fn add_downward_api_items(
    files: &mut VolumeFiles,
    pod: &Pod,
    items: &[DownwardAPIVolumeFile],
    mode: i32,
    sources: &dyn VolumeSources,
) -> Result<(), String> {
    for item in items {
        let data = match (&item.field_ref, &item.resource_field_ref) {
            (Some(field), _) => downward::field(pod, &field.field_path, None)?,
            (None, Some(resource)) => downward::resource(pod, None, resource, &sources.allocatable())?,
            (None, None) => return Err(format!("{}: neither fieldRef nor resourceFieldRef", item.path)),
        };
        let mode = mode_bits(item.mode.unwrap_or(mode));
        files.add(item.path.clone(), FileProjection { data: data.into_bytes(), mode, uid: None })?;
    }
    Ok(())
}

fn mode_bits(mode: i32) -> u32 {
    mode.unsigned_abs() & 0o777
}
