//! Translates the parameters of a StorageClass to the settings of an EBS volume.

use aws_sdk_ec2::types::VolumeType;
use cloud_interface::{CloudError, VolumeSpec};

/// The types that cost no more than their size. Provisioned IOPS and throughput are not metered, so a tenant could
/// otherwise spend any amount in the operator's account.
const METERED_TYPES: [&str; 4] = ["gp3", "gp2", "st1", "sc1"];

/// The settings of a new volume that come from the parameters of its StorageClass.
pub(crate) struct VolumeParameters {
    pub volume_type: VolumeType,
    pub iops: Option<i32>,
    pub throughput: Option<i32>,
}

impl VolumeParameters {
    /// The names are those of the EBS CSI driver.
    pub(crate) fn parse(volume: &VolumeSpec, is_own_account: bool) -> Result<VolumeParameters, CloudError> {
        let mut parsed = VolumeParameters { volume_type: VolumeType::Gp3, iops: None, throughput: None };
        for (key, value) in &volume.parameters {
            match (key.as_str(), value.parse::<i32>().ok()) {
                ("type", _) if is_own_account || METERED_TYPES.contains(&value.as_str()) => {
                    parsed.volume_type = VolumeType::from(value.as_str());
                }
                ("iops", Some(iops)) if is_own_account => parsed.iops = Some(iops),
                ("throughput", Some(throughput)) if is_own_account => parsed.throughput = Some(throughput),
                ("encrypted", _) if value == "true" => {}
                _ => {
                    return Err(CloudError::Invalid(format!(
                        "the StorageClass parameter {key}={value} is not supported; type can be {}, and other \
                         types, iops and throughput need the organization's own account",
                        METERED_TYPES.join(", ")
                    )));
                }
            }
        }
        Ok(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unmetered_settings_need_an_own_account() {
        for (key, value, expected) in [
            ("type", "st1", [true, true]),
            ("encrypted", "true", [true, true]),
            ("encrypted", "false", [false, false]),
            ("type", "io2", [false, true]),
            ("iops", "6000", [false, true]),
            ("iops", "many", [false, false]),
            ("kmsKeyId", "alias/other", [false, false]),
        ] {
            let parameters = [(key.to_owned(), value.to_owned())].into();
            let volume = VolumeSpec { parameters, ..VolumeSpec::default() };
            let actual = [false, true].map(|is_own| VolumeParameters::parse(&volume, is_own).is_ok());
            assert_eq!(actual, expected, "{key}={value}");
        }
    }
}
