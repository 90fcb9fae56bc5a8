//! Tells the resources of a cluster from foreign ones. Only the tags count: anyone in the account can choose the same
//! name, and another fleet can have a cluster with the same ID.

use aws_sdk_ec2::types::Filter;
use base_ids::ClusterId;
use cloud_interface::CloudError;

use crate::errors::{SdkResultExt, error_code};
use crate::machines::tag_filter;
use crate::{AwsProvider, names};

impl AwsProvider {
    /// Returns the filters of an EC2 request that lists only resources of the scope's fleet.
    pub(crate) fn in_fleet(&self, mut filters: Vec<Filter>) -> Option<Vec<Filter>> {
        filters.extend(self.scope.fleet.map(|fleet| tag_filter(names::FLEET, &fleet.to_string())));
        Some(filters)
    }

    /// Returns true if a load balancer or a target group has the tags of the scope's fleet and of `cluster`. Their API
    /// cannot filter by tag.
    pub(crate) async fn owns_elb_resource(&self, cluster: ClusterId, arn: &str) -> Result<bool, CloudError> {
        let response = match Box::pin(self.elb.describe_tags().resource_arns(arn).send()).await {
            // It was deleted after it was listed.
            Err(error) if error_code(&error).ends_with("NotFound") => {
                return Err(CloudError::Unavailable(format!("{arn} is being deleted")));
            }
            result => result.or_cloud_error(&format!("failed to read the tags of {arn}"))?,
        };

        let has_tag = |key: &str, value: String| {
            let mut tags = response.tag_descriptions().iter().flat_map(|description| description.tags());
            tags.any(|tag| tag.key() == Some(key) && tag.value() == Some(value.as_str()))
        };
        Ok(has_tag(names::CLUSTER, cluster.to_string())
            && self.scope.fleet.is_none_or(|fleet| has_tag(names::FLEET, fleet.to_string())))
    }

    /// Like [`Self::owns_elb_resource`], but fails with `Invalid` for a foreign resource.
    pub(crate) async fn require_own_elb_resource(
        &self,
        cluster: ClusterId,
        arn: &str,
    ) -> Result<(), CloudError> {
        match self.owns_elb_resource(cluster, arn).await? {
            true => Ok(()),
            false => Err(CloudError::Invalid(format!(
                "{arn} has the name that this load balancer needs, but not the cluster's tags; delete it, or \
                 recreate the Service"
            ))),
        }
    }
}
