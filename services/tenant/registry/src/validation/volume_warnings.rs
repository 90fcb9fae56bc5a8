//! Warnings about volumes: deprecated sources and overlapping file paths.
//!
//! Upstream: `pkg/api/pod/warnings.go` and `pkg/api/persistentvolumeclaim/util.go`.

use api_machinery::truncate_text;

use super::cursor::FieldCursor;
use super::pod_warnings::{fractional_bytes_warning, keyed};

pub(crate) fn volumes(volumes: &FieldCursor<'_>) -> Vec<String> {
    let mut all = Vec::new();
    for volume in volumes.items() {
        for (kind, shown, detail) in [
            ("photonPersistentDisk", "photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
            ("gitRepo", "gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
            ("scaleIO", "scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
            ("flocker", "flocker", "deprecated in v1.22, non-functional in v1.25+"),
            ("storageos", "storageOS", "deprecated in v1.22, non-functional in v1.25+"),
            ("quobyte", "quobyte", "deprecated in v1.22, non-functional in v1.25+"),
            ("glusterfs", "glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
            ("cephfs", "cephfs", "deprecated in v1.28, non-functional in v1.31+"),
            ("rbd", "rbd", "deprecated in v1.28, non-functional in v1.31+"),
        ] {
            if volume.get(kind).is_set() {
                all.push(format!("{}: {detail}", volume.field.child(shown)));
            }
        }
        all.extend(claim_spec(&volume.get("ephemeral").get("volumeClaimTemplate").get("spec")));
    }
    all.extend(volumes.items().flat_map(|volume| overlaps(&volume)));
    all
}

/// Returns the warnings for the spec of a claim or claim template.
pub(crate) fn claim_spec(spec: &FieldCursor<'_>) -> Vec<String> {
    let resources = spec.get("resources");
    let sizes = ["requests", "limits"].map(|kind| keyed(&resources.get(kind), "storage"));
    sizes.iter().filter_map(fractional_bytes_warning).collect()
}

/// A path in a volume, with its source if the volume has several.
struct VolumePath<'a> {
    path: &'a str,
    source: String,
}

impl std::fmt::Display for VolumePath<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let path = truncate_text(self.path, 1024);
        match &*self.source {
            "" => write!(f, "{path:?}"),
            source => write!(f, "{path:?} ({source})"),
        }
    }
}

fn overlaps(volume: &FieldCursor<'_>) -> Vec<String> {
    let name = volume.get("name").text();
    let projected = volume.get("projected");
    let mut warnings = Vec::new();
    let mut warn = |description: &str, places: &[VolumePath<'_>]| {
        let found = collisions(places).into_iter();
        warnings.extend(
            found.map(|found| format!("volume {name:?} ({description}): overlapping paths: {found}")),
        );
    };
    for (kind, named) in [("configMap", "name"), ("secret", "secretName"), ("downwardAPI", "")] {
        let at = volume.get(kind);
        warn(&described(kind, at.get(named).text()), &items(&at, ""));
    }
    let mut places = Vec::new();
    let mut empty = 0;
    for source in projected.get("sources").items() {
        if source.is_empty() {
            empty += 1;
        }
        let found = ["configMap", "secret", "downwardAPI"].map(|kind| (kind, source.get(kind)));
        let with_items = found.iter().find(|(_, at)| at.get("items").is_set());
        let token = source.get("serviceAccountToken").get("path");
        if let Some((kind, at)) = with_items {
            places.extend(items(at, &described(kind, at.get("name").text())));
        } else if token.is_set() {
            places.push(VolumePath {
                path: token.text().trim_end_matches('/'),
                source: "ServiceAccountToken".to_owned(),
            });
        }
    }
    warn("Projected", &places);
    warnings.extend((0..empty).map(|_| format!("volume {name:?} (Projected) has no sources provided")));
    warnings
}

fn described(kind: &str, name: &str) -> String {
    match kind {
        "configMap" => format!("ConfigMap {name:?}"),
        "secret" => format!("Secret {name:?}"),
        _ => "DownwardAPI".to_owned(),
    }
}

fn items<'a>(source: &FieldCursor<'a>, description: &str) -> Vec<VolumePath<'a>> {
    let paths = source.get("items").items().map(|item| item.get("path").text().trim_end_matches('/'));
    paths.map(|path| VolumePath { path, source: description.to_owned() }).collect()
}

/// Finds paths that equal or contain one another by comparing each with all earlier ones.
fn collisions(places: &[VolumePath<'_>]) -> Vec<String> {
    /// Limits on the paths compared and the pairs reported, because a volume can have tens of thousands of
    /// files.
    const MAX_PATHS: usize = 1000;
    const MAX_WARNINGS: usize = 100;
    let within = |one: &str, other: &str| {
        one.strip_prefix(other).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let mut all = Vec::new();
    for (at, place) in places.iter().take(MAX_PATHS).enumerate().filter(|(_, place)| !place.path.is_empty()) {
        let others = places[..at].iter().filter(|other| !other.path.is_empty());
        let meets =
            |other: &&VolumePath<'_>| within(other.path, place.path) || within(place.path, other.path);
        let room = MAX_WARNINGS - all.len();
        all.extend(others.filter(meets).take(room).map(|other| format!("{place} with {other}")));
    }
    all
}
