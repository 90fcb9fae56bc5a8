//! The annotations with which a claim keeps matching its manifest after a copy has given it another volume.
//!
//! Any user who can write a claim can set them, and gains nothing by that.

/// The first `spec.volumeName` that the claim had. An update that asks for this name leaves the present one, so a
/// manifest with it still applies.
pub const ORIGINAL_VOLUME_ANNOTATION: &str = "disk.roadstead.dev/original-volume-name";

/// A claim with this annotation gets an empty cloud or `local-path` volume, although it has a data source. The value is `true`.
pub const IGNORE_DATA_SOURCE_ANNOTATION: &str = "disk.roadstead.dev/ignore-data-source";
