//! Endpoints for the fleet's members, their enrollment tokens, the fleet CA and the fleet key. All are for the
//! operator only.

use base_ids::FleetMemberId;
use fleet_model::enrollment::{
    CreateEnrollmentToken, EnrollmentToken, EnrollmentTokenInfo, FleetCa, RotateFleetCa,
};
use fleet_model::fleet::FleetMember;
use fleet_model::fleet_key::{FleetKeyStatus, RetireFleetKeys, RotateFleetKey};
use fleet_model::member_disk::ChooseDisk;

use crate::{ClientError, ManagerClient, encode_segment};

impl ManagerClient {
    /// Lists the managers, cells, gateways, edges and cloud providers, ordered by role and name.
    pub async fn fleet_members(&self) -> Result<Vec<FleetMember>, ClientError> {
        self.all_pages("/api/v1/fleet/members").await
    }

    /// Removes a member for good. Fails with 409 for a cell that holds replicas and is not lost, and for a
    /// manager that is online.
    pub async fn remove_fleet_member(&self, id: FleetMemberId) -> Result<(), ClientError> {
        self.delete(&format!("/api/v1/fleet/members/{id}")).await
    }

    /// Makes a member serve from one of the disks that have its key, and refuses the others.
    pub async fn choose_member_disk(&self, id: FleetMemberId, disk: &str) -> Result<(), ClientError> {
        let request = ChooseDisk { disk: disk.to_owned() };
        let path = format!("/api/v1/fleet/members/{id}/choose-disk");
        self.request(reqwest::Method::POST, &path, Some(&request)).await.map(drop)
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

    /// Returns the IDs of the fleet's keys, and the progress of their rotation.
    pub async fn fleet_key(&self) -> Result<FleetKeyStatus, ClientError> {
        self.get("/api/v1/fleet/key").await
    }

    /// Makes a new key the active one. Fails with 409 unless every manager has it.
    pub async fn rotate_fleet_key(&self, key_id: &str) -> Result<FleetKeyStatus, ClientError> {
        self.post("/api/v1/fleet/key/rotate", Some(&RotateFleetKey { key_id: key_id.to_owned() })).await
    }

    /// Confirms that nothing needs the keys before the returned active key. Fails with 409 otherwise.
    pub async fn retire_fleet_keys(&self, delete_old_dumps: bool) -> Result<FleetKeyStatus, ClientError> {
        self.post("/api/v1/fleet/key/retire", Some(&RetireFleetKeys { delete_old_dumps })).await
    }
}
