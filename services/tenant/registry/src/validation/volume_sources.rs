//! Validates the volume sources that pod volumes and PersistentVolumes share.
//!
//! Upstream: `validateVolumeSource` and `ValidatePersistentVolumeSpec` in
//! `pkg/apis/core/validation/validation.go`.

use super::cursor::{ErrorList, FieldCursor};
use super::names;

/// The object that a source belongs to. In a PersistentVolume, references also need a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SourceOwner<'a> {
    Pod { volume: &'a str },
    Persistent { volume: &'a str },
}

/// Returns the first source in `order` that is set. Reports an error unless exactly one is set.
pub(crate) fn single_source<'a>(
    volume: &FieldCursor<'a>,
    order: &[&'static str],
    errors: &mut ErrorList,
) -> Option<(&'static str, FieldCursor<'a>)> {
    let mut set = order.iter().map(|kind| (*kind, volume.get(kind))).filter(|(_, at)| at.is_set());
    let first = set.next();
    if first.is_none() {
        errors.push(volume.required("must specify a volume type"));
    }
    for (kind, _) in set {
        // Upstream misspells two of the names in this error.
        let shown = match kind {
            "cephfs" => "cephFS",
            "downwardAPI" => "downwarAPI",
            kind => kind,
        };
        errors.push(volume.field.child(shown).forbidden("may not specify more than 1 volume type"));
    }
    first
}

/// Validates a source of a kind that pods and PersistentVolumes share.
pub(crate) fn source(kind: &str, at: &FieldCursor<'_>, owner: SourceOwner<'_>, errors: &mut ErrorList) {
    let persistent = matches!(owner, SourceOwner::Persistent { .. });
    let need = |names: &[&str], errors: &mut ErrorList| {
        for name in names {
            at.get(name).require(errors);
        }
    };
    match kind {
        "hostPath" => host_path(at, errors),
        "local" => {
            let path = at.get("path");
            if path.require(errors) {
                no_back_steps(&path, errors);
            }
        }
        "gcePersistentDisk" | "awsElasticBlockStore" => {
            let (name, shown) = match kind {
                "gcePersistentDisk" => ("pdName", "persistentDisk"),
                _ => ("volumeID", kind),
            };
            // Upstream's errors call `gcePersistentDisk` `persistentDisk`.
            let parent = at.field.as_str().strip_suffix(kind).unwrap_or_default();
            let at =
                FieldCursor::new(Some(at.value), api_machinery::FieldPath::new(&format!("{parent}{shown}")));
            at.get(name).require(errors);
            let partition = at.get("partition");
            if !(0..=255).contains(&partition.number()) {
                errors.push(partition.invalid_number("must be between 1 and 255, inclusive"));
            }
        }
        "nfs" => {
            need(&["server", "path"], errors);
            let path = at.get("path");
            if !path.text().starts_with('/') {
                errors.push(path.invalid("must be an absolute path"));
            }
        }
        "iscsi" => iscsi(at, owner, errors),
        "glusterfs" => {
            need(&["endpoints", "path"], errors);
            let namespace = at.get("endpointsNamespace");
            if namespace.is_set() && namespace.is_empty() {
                let detail = "if the endpointnamespace is set, it must be a valid namespace name";
                errors.push(namespace.invalid(detail));
            } else if namespace.is_set() {
                namespace.report_invalid(errors, names::dns_label(namespace.text()));
            }
        }
        "flocker" => flocker(at, errors),
        "rbd" => need(&["monitors", "image"], errors),
        "cephfs" => need(&["monitors"], errors),
        "cinder" => {
            need(&["volumeID"], errors);
            secret(&at.get("secretRef"), persistent, errors);
        }
        "quobyte" => quobyte(at, errors),
        "fc" => fibre_channel(at, errors),
        "flexVolume" => flex(at, errors),
        "azureFile" => {
            need(&["secretName", "shareName"], errors);
            let namespace = at.get("secretNamespace");
            if namespace.is_set() {
                namespace.require(errors);
            }
        }
        "azureDisk" => azure_disk(at, errors),
        "vsphereVolume" => need(&["volumePath"], errors),
        "photonPersistentDisk" => need(&["pdID"], errors),
        "portworxVolume" => need(&["volumeID"], errors),
        "scaleIO" => need(&["gateway", "system", "volumeName"], errors),
        "storageos" => {
            let name = at.get("volumeName");
            if name.require(errors) {
                name.report_invalid(errors, names::dns_label(name.text()));
            }
            let namespace = at.get("volumeNamespace");
            if !namespace.is_empty() {
                namespace.report_invalid(errors, names::dns_label(namespace.text()));
            }
            secret(&at.get("secretRef"), persistent, errors);
        }
        "csi" => {
            driver_name(&at.get("driver"), errors);
            if persistent {
                need(&["volumeHandle"], errors);
            }
        }
        _ => {}
    }
}

/// Validates the name of a CSI driver.
fn driver_name(at: &FieldCursor<'_>, errors: &mut ErrorList) {
    if !at.require(errors) {
        return;
    }
    if at.text().len() > 63 {
        errors.push(at.field.too_long(63));
    }
    at.report_invalid(errors, names::dns_subdomain(&at.text().to_lowercase()));
}

fn secret(at: &FieldCursor<'_>, with_namespace: bool, errors: &mut ErrorList) {
    if at.is_set() {
        at.get("name").require(errors);
        if with_namespace {
            at.get("namespace").require(errors);
        }
    }
}

fn host_path(at: &FieldCursor<'_>, errors: &mut ErrorList) {
    let path = at.get("path");
    if !path.require(errors) {
        return;
    }
    no_back_steps(&path, errors);
    let kinds =
        ["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
    at.get("type").one_of(errors, &kinds);
}

fn iscsi(at: &FieldCursor<'_>, owner: SourceOwner<'_>, errors: &mut ErrorList) {
    const TOO_LONG: &str = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.";
    let (portal, initiator) = (at.get("targetPortal"), at.get("initiatorName"));
    portal.require(errors);
    let (SourceOwner::Pod { volume } | SourceOwner::Persistent { volume }) = owner;
    if initiator.is_set() && volume.len() + 1 + portal.text().len() > 64 {
        errors.push(match owner {
            SourceOwner::Pod { .. } => {
                let parent = at.field.as_str().strip_suffix("iscsi").unwrap_or_default();
                api_machinery::FieldPath::new(&format!("{parent}name")).invalid(volume, TOO_LONG)
            }
            SourceOwner::Persistent { .. } => at.field.child("targetportal").invalid(portal.text(), TOO_LONG),
        });
    }
    let begun = if matches!(owner, SourceOwner::Pod { .. }) {
        "must be valid format starting with iqn, eui, or naa"
    } else {
        "must be valid format"
    };
    let check = |name: &str| match name {
        _ if !["iqn", "eui", "naa"].iter().any(|start| name.starts_with(start)) => Some(begun),
        _ if !iscsi_name(name) => Some("must be valid format"),
        _ => None,
    };
    let iqn = at.get("iqn");
    if iqn.require(errors) {
        errors.extend(check(iqn.text()).map(|detail| iqn.invalid(detail)));
    }
    at.get("lun").within(errors, 0, 255);
    let authenticates = at.get("chapAuthDiscovery").flag() || at.get("chapAuthSession").flag();
    if authenticates && !at.get("secretRef").is_set() {
        errors.push(at.get("secretRef").required(""));
    }
    if matches!(owner, SourceOwner::Persistent { .. }) {
        secret(&at.get("secretRef"), false, errors);
    }
    if initiator.is_set() {
        let field = at.field.child("initiatorname");
        errors.extend(check(initiator.text()).map(|detail| field.invalid(initiator.text(), detail)));
    }
}

/// Returns true for a name like `iqn.2015-02.example.com:name`, or `eui.` or `naa.` followed by 16 or 32
/// letters and digits.
fn iscsi_name(name: &str) -> bool {
    let exactly = |rest: &str, length: usize| {
        rest.len() == length + 1 && rest[1..].bytes().all(|b| b.is_ascii_alphanumeric())
    };
    if let Some(rest) =
        name.strip_prefix("eui").or_else(|| name.strip_prefix("naa")).filter(|rest| rest.is_ascii())
    {
        return exactly(rest, if name.starts_with("eui") { 16 } else { 32 });
    }
    let Some((date, rest)) = name.strip_prefix("iqn.").and_then(|rest| rest.split_once('.')) else {
        return false;
    };
    let Some((host, target)) = rest.split_once(':') else { return false };
    let digits = |text: &str, count: usize| text.len() == count && text.bytes().all(|b| b.is_ascii_digit());
    let dated = date.split_once('-').is_some_and(|(year, month)| digits(year, 4) && digits(month, 2));
    let named = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.');
    dated
        && !host.is_empty()
        && host.bytes().all(named)
        && !target.is_empty()
        && !target.contains([',', ';', '*', '&', '$', '|'])
        && !target.contains(char::is_whitespace)
}

fn flocker(at: &FieldCursor<'_>, errors: &mut ErrorList) {
    let (name, uuid) = (at.get("datasetName"), at.get("datasetUUID"));
    match (name.is_empty(), uuid.is_empty()) {
        (true, true) => errors.push(at.required("one of datasetName and datasetUUID is required")),
        (false, false) => errors.push(
            at.field.invalid("resource", "datasetName and datasetUUID can not be specified simultaneously"),
        ),
        _ => {}
    }
    if name.text().contains('/') {
        errors.push(name.invalid("must not contain '/'"));
    }
}

fn quobyte(at: &FieldCursor<'_>, errors: &mut ErrorList) {
    const PAIRS: &str = "must be a host:port pair or multiple pairs separated by commas";
    let registry = at.get("registry");
    if registry.is_empty() {
        errors.push(registry.required(PAIRS));
    } else if at.get("tenant").text().len() >= 65 {
        errors.push(at.get("tenant").required("must be a UUID and may not exceed a length of 64 characters"));
    } else {
        let missing_port = registry.text().split(',').any(|pair| !pair.contains(':'));
        errors.extend(missing_port.then(|| registry.invalid(PAIRS)));
    }
    at.get("volume").require(errors);
}

fn fibre_channel(at: &FieldCursor<'_>, errors: &mut ErrorList) {
    let (targets, ids, lun) = (at.get("targetWWNs"), at.get("wwids"), at.get("lun"));
    match (targets.is_empty(), ids.is_empty()) {
        (true, true) => {
            errors.push(targets.required("must specify either targetWWNs or wwids, but not both"))
        }
        (false, false) => {
            errors.push(targets.invalid("targetWWNs and wwids can not be specified simultaneously"));
        }
        _ => {}
    }
    if !targets.is_empty() {
        if lun.is_set() {
            lun.within(errors, 0, 255);
        } else {
            errors.push(lun.required("lun is required if targetWWNs is specified"));
        }
    }
}

fn flex(at: &FieldCursor<'_>, errors: &mut ErrorList) {
    at.get("driver").require(errors);
    for (key, option) in at.get("options").members() {
        let domain = format!(".{}", key.split_once('/').map_or(key, |(domain, _)| domain).to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            errors.push(option.field.invalid(key, "kubernetes.io and k8s.io namespaces are reserved"));
        }
    }
}

fn azure_disk(at: &FieldCursor<'_>, errors: &mut ErrorList) {
    const MANAGED: &str =
        "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}";
    const BLOB: &str = "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd";
    let (uri, kind) = (at.get("diskURI"), at.get("kind"));
    at.get("diskName").require(errors);
    uri.require(errors);
    at.get("cachingMode").one_of(errors, &["None", "ReadOnly", "ReadWrite"]);
    kind.one_of(errors, &["Dedicated", "Managed", "Shared"]);
    let (start, example) = match kind.text() {
        "Managed" => ("/subscriptions/", MANAGED),
        _ => ("https://", BLOB),
    };
    if kind.is_set() && !uri.text().starts_with(start) {
        errors.push(uri.unsupported(&[example]));
    }
}

pub(crate) fn no_back_steps(path: &FieldCursor<'_>, errors: &mut ErrorList) {
    if path.text().split('/').any(|part| part == "..") {
        errors.push(path.invalid("must not contain '..'"));
    }
}

/// Checks that a path is relative and does not leave its directory.
pub(crate) fn relative_path(path: &FieldCursor<'_>, errors: &mut ErrorList) {
    if path.text().starts_with('/') {
        errors.push(path.invalid("must be a relative path"));
    }
    no_back_steps(path, errors);
}

/// Validates the file path of a key. It may not start with `..`, because the kubelet uses such names to swap
/// directories atomically.
pub(crate) fn file_path(path: &FieldCursor<'_>, errors: &mut ErrorList) {
    relative_path(path, errors);
    if path.text().starts_with("..") && !path.text().starts_with("../") {
        errors.push(path.invalid("must not start with '..'"));
    }
}

#[cfg(test)]
mod tests {
    use super::iscsi_name;

    #[test]
    fn validates_iscsi_names() {
        for (name, valid) in [
            ("iqn.2015-02.example.com:test", true),
            ("iqn.2015-02.example.com:a:b", true),
            ("iqn.2015-02.example.com", false),
            ("iqn.15-02.example.com:test", false),
            ("iqn.2015-02.example.com:a b", false),
            ("eui.0123456789abcdef", true),
            ("eui.0123456789abcde", false),
            ("naa.62004567BA64678D0123456789ABCDEF", true),
            ("naa.é", false),
            ("naa", false),
        ] {
            assert_eq!(iscsi_name(name), valid, "{name}");
        }
    }
}
