//! Endpoints for the fleet's members, their enrollment tokens and the fleet CA. All are for the operator only.

use base_ids::FleetMemberId;
use fleet_model::enrollment::{
    CreateEnrollmentToken, EnrollmentToken, EnrollmentTokenInfo, FleetCa, RotateFleetCa,
};
use fleet_model::fleet::FleetMember;

use crate::{ClientError, ManagerClient, encode_segment};

impl ManagerClient {
    /// Lists the managers, cells, gateways and cloud providers, ordered by role and name.
    pub async fn fleet_members(&self) -> Result<Vec<FleetMember>, ClientError> {
        self.all_pages("/api/v1/fleet/members").await
    }

    /// Removes a member for good. Fails with 409 for a cell that holds replicas and is not lost, and for a
    /// manager that is online.
    pub async fn remove_fleet_member(&self, id: FleetMemberId) -> Result<(), ClientError> {
        self.delete(&format!("/api/v1/fleet/members/{id}")).await
    }

    /// Creates a token with which one machine can join. Only this response contains its secret.
    pub async fn create_enrollment_token(
        &self,
        request: &CreateEnrollmentToken,
    ) -> Result<EnrollmentToken, ClientError> {
        self.post("/api/v1/fleet/tokens", Some(request)).await
    }

    /// Lists the enrollment tokens, including used and recently expired ones.
    pub async fn enrollment_tokens(&self) -> Result<Vec<EnrollmentTokenInfo>, ClientError> {
        self.all_pages("/api/v1/fleet/tokens").await
    }

    /// Deletes a token. A member that has joined with it stays in the fleet.
    pub async fn delete_enrollment_token(&self, id: &str) -> Result<(), ClientError> {
        self.delete(&format!("/api/v1/fleet/tokens/{}", encode_segment(id))).await
    }

    /// Returns the fleet CA and the progress of its rotation.
    pub async fn fleet_ca(&self) -> Result<FleetCa, ClientError> {
        self.get("/api/v1/fleet/ca").await
    }

    /// Starts to replace the CA that has this hash. Fails with 409 if another CA signs by now.
    pub async fn rotate_fleet_ca(&self, ca_hash: &str) -> Result<FleetCa, ClientError> {
        self.post("/api/v1/fleet/ca/rotate", Some(&RotateFleetCa { ca_hash: ca_hash.to_owned() })).await
    }
}
